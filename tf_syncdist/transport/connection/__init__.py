"""One worker's connection to one service, and which service that is."""
