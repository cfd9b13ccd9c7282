"""Rearranges steps that would otherwise have all of their gradients ready at once."""
