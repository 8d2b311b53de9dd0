"""The connection to the node's daemon."""
