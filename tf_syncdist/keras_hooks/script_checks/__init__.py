"""Checks at run time for differences from one process that the loss analysis cannot see."""
