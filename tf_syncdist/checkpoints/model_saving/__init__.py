"""Lets several workers save a model to one path at the same time."""
