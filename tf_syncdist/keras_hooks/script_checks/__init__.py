"""Warnings about a script's settings and callbacks."""
