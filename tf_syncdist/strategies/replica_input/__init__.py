"""Decides which examples each worker of a `SyncReplicasStrategy` gets, epoch by epoch."""
