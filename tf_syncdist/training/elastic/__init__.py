"""Workers that share out the pieces of every batch, however many of them there are."""
