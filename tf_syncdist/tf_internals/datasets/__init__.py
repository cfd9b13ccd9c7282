"""The private parts of tf.data: the structure, the functions and the resources of a pipeline."""
