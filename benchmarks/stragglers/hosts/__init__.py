"""The scenarios in which whole hosts pause. benchmarks/README.md has the method."""
