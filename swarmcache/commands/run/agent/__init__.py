"""The process that srun or ssh starts on each node. Released coordinators use these two names."""

from swarmcache.commands.run.agent.supervisor import main
from swarmcache.protocol.run import PROTOCOL

__all__ = ["PROTOCOL", "main"]
