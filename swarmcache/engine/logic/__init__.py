"""The engine's state machines and policies, with no I/O, clock or randomness of their own."""
