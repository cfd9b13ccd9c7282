"""Decides which code is the script's, and which is Keras' own and so may take shortcuts."""
