"""Child processes in which a worker loads its input."""
