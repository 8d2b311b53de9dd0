"""The general test of right bytes."""
