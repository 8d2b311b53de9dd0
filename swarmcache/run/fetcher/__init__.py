"""The agent's child that gets the job's inputs, as a client of the daemon."""
