"""`python -m benchmarks.cutoffs`; `__main__.py` says what it measures."""
