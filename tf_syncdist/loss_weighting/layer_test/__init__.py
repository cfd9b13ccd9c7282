"""Tests by experiment whether a layer mixes the examples of a batch."""
