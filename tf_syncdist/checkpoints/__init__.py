"""Checkpoints from which a preempted job resumes; `checkpointer.py` ties the parts together."""
