"""`python -m benchmarks.speedup`; `__main__.py` says what it measures."""
