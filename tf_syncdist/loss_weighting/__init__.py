"""Makes the losses and gradients of a step equal those of one process on the global batch."""
