"""`python -m benchmarks.fit_workers`; `__main__.py` says what it measures."""
