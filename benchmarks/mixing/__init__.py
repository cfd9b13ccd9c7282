"""`python -m benchmarks.mixing`; `__main__.py` says what it measures."""
