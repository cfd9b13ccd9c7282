"""`python -m benchmarks.partial`; `__main__.py` says what it measures."""
