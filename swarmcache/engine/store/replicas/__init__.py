"""Complete files: their links, uses, checks and removal, and the rebuild of their index."""
