"""Rewrites a pipeline so that a worker prepares only its own rows; see `rules.py`."""
