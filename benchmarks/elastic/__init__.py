"""`python -m benchmarks.elastic`; `__main__.py` says what it measures."""
