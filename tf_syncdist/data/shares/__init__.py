"""Divides work in proportion to the workers' speeds."""
