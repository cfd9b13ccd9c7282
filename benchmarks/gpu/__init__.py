"""`python -m benchmarks.gpu`; `__main__.py` says what it measures."""
