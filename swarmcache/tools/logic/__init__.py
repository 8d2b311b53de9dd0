"""The tools' decisions, without I/O: what the dashboard shows, and where ``prefetch`` copies."""
