"""Cuts a traced step into stages: markers, pure stage assignments, and one emitter."""
