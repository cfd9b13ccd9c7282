"""Times whole jobs of several minutes, from the command to the saved model."""
