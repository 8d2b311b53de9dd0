"""The agent's child that is the node's daemon."""
