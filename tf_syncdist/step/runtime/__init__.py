"""Controls a worker's training steps at run time. Nothing here imports TensorFlow."""
