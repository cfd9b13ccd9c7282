"""Makes all workers read the elements of a pipeline in the same order."""
