"""What keeps a copy, and how its files are removed."""
