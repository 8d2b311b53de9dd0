"""The state machine of ``locate``."""
