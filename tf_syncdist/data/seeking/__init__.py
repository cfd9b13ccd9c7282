"""Opens an input at the position of a checkpoint or of a running job."""
