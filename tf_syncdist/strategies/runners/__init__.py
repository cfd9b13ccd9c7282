"""Implements `SyncReplicasStrategy.run`: one request, and a runner for each kind of step."""
