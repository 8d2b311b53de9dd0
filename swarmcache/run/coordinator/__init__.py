"""The process that the user starts. It launches the agents, and runs the job's command."""
