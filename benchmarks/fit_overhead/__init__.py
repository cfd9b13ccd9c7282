"""`python -m benchmarks.fit_overhead`; `__main__.py` says what it measures."""
