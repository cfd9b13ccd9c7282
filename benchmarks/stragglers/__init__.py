"""`python -m benchmarks.stragglers`; `__main__.py` says what it measures."""
