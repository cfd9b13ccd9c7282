"""Makes the losses of workers, which have parts of a batch, that of the whole batch."""
