"""Connections to the agents on other hosts."""
