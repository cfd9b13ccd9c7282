"""Decides how large a part of each batch a worker computes. No I/O, clocks or TensorFlow."""
