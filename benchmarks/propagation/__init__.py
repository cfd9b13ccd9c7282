"""`python -m benchmarks.propagation`; `__main__.py` says what it measures."""
