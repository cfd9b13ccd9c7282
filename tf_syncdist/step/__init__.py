"""A training step: traced, computed or replayed, exchanged."""
