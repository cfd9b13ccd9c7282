"""`python -m benchmarks.recovery`; `__main__.py` says what it measures."""
