"""Makes a copy equal to a snapshot."""
