"""Models that others read and mix with theirs: in the service, or in a worker that gossips."""
