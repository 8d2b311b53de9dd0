"""The fetcher: the agent's child process, which requests the job's inputs from the daemon."""
