"""A worker's part in a job: membership, the life cycle of `fit`, failures and combined metrics."""
