"""A worker as a member of its job: joining, epochs, stopping."""
