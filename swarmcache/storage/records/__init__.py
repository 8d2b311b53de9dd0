"""What is known about each copy: its snapshot, its claims and its charge."""
