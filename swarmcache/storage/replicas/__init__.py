"""Complete files: their links, uses and checks."""
