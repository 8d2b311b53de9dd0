"""The agent as a coordinator of 0.3.0 starts it."""

from swarmcache.commands.run.agent.supervisor import main

main()
