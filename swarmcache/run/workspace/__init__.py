"""A job's directories on one node. The agent owns them, and the other processes use them."""
