"""Step time by the size of an embedding table."""
