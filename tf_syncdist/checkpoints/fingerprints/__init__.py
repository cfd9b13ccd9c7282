"""Hashes everything known that determines the result of a `fit`; see `RunFingerprint`."""
