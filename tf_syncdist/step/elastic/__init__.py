"""Elastic training: splits each global batch among the workers that are currently connected."""
