"""Complete files: their links, uses, claims, checks and removal, and the rebuild of their index."""
