"""`python -m benchmarks.cutoff_jobs`; `__main__.py` says what it measures."""
