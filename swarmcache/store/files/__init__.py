"""Access to a cache directory that is safe for root, although its users can write there."""
