"""What is done around Keras' own methods."""
