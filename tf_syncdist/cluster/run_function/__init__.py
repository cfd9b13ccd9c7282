"""`tf_syncdist.run`: runs a Python function on all workers of a job."""
