"""The client's side of caching a directory: the work that needs the user's rights."""
