"""State machines and policies: every decision, with no I/O, clock or randomness of its own."""
