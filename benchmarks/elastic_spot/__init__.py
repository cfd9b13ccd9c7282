"""`python -m benchmarks.elastic_spot`; `__main__.py` says what it measures."""
