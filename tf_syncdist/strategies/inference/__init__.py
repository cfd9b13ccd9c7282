"""Evaluation and prediction that are divided among the workers."""
