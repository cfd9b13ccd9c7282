"""Proves properties of traced functions from their graphs, without evaluating them."""
