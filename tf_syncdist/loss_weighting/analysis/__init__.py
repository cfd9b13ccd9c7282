"""Derives from the graph of a step how its losses combine over the replicas."""
