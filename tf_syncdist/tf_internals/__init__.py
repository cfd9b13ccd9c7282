"""Everything that knows how TensorFlow and Keras work inside."""
