"""The entry point of the agent, which stays here because a node may have another release.

A coordinator imports this module and uses its two names. That of 0.3.0 runs it with ``-m``.
"""

from swarmcache.protocol.run import PROTOCOL
from swarmcache.run.agent.supervisor import main

__all__ = ["PROTOCOL", "main"]

if __name__ == "__main__":
    main()
