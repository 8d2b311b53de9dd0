"""Questions about other nodes: who holds a file, and who should."""
