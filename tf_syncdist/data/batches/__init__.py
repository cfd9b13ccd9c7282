"""Operations on batches: assigning, slicing and fingerprinting their rows."""
