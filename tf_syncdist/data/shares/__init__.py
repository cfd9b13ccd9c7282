"""Measures the workers' speeds, and divides work in proportion to them."""
