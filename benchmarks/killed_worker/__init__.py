"""Measures what a killed worker costs an elastic `fit`."""
