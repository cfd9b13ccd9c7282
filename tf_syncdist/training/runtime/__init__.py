"""Takes a worker through its steps at run time. Nothing here imports TensorFlow."""
