"""Saves and restores progress: checkpoints, results of `fit` calls, and saved models."""
