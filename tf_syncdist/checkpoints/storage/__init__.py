"""Where checkpoints are stored: local directories, and TensorFlow's and fsspec's file systems."""
