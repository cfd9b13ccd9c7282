"""`python -m benchmarks.tracing`; `__main__.py` says what it measures."""
