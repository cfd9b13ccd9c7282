"""Finds, reads and restores what training has changed besides the model's own variables."""
