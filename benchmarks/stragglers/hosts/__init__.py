"""The scenarios in which whole hosts pause. ../__main__.py has the method."""
