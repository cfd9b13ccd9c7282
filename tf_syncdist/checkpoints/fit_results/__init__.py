"""The result of a `fit`: what it contains, and how a worker that has missed it restores it."""
