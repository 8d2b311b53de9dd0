"""What each cached directory is charged, and which request may change each of its names."""
