"""`python -m benchmarks.allreduce`; `__main__.py` says what it measures."""
