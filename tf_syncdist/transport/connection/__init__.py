"""A worker's connection to one aggregation service, and the discovery of that service."""
