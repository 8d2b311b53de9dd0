"""Output for people: text, tables and progress."""
