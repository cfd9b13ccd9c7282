"""How metrics, logs and other per-worker state are combined over the workers."""
