"""Step time of `fit` against the other ways to train Keras on several workers."""
