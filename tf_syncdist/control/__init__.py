"""Decisions about failover, recovery and membership. No I/O, clocks, locks or randomness."""
