"""`python -m benchmarks.checkpoints`; `__main__.py` says what it measures."""
