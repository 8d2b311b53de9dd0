"""What protects a copy from eviction, and how its files are replaced and removed."""
