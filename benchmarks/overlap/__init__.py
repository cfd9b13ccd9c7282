"""Measures how much of the transfer of gradients a step hides behind its computation."""
