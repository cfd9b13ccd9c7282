"""Everything that runs in a worker, below the public strategies."""
