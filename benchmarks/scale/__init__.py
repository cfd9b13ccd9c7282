"""`python -m benchmarks.scale`; `__main__.py` says what it measures."""
