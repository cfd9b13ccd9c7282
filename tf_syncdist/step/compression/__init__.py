"""Low-rank gradient compression."""
