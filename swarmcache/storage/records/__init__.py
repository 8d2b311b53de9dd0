"""What is known about each cached directory: its snapshot, its claims and its charge."""
