"""The two protocol numbers. Processes work together exactly if they have the same one.

A release raises a number only if it changes that format.
"""

# The local socket, with the sessions of directories and the relays. Change it rarely: a new number
# makes each user reinstall the clients in their environments.
LOCAL_PROTOCOL = 3
# All that crosses the network: control messages, chunks, gossip, and the lines of ``run``'s agents.
NETWORK_PROTOCOL = 7
# Stands for the number of a process that states none.
UNNUMBERED = 0


def describe_release(version: str, protocol: int) -> str:
    """Name a process's release in a refusal, such as ``swarmcache 0.15.0 (protocol 5)``."""
    if protocol == UNNUMBERED:
        return "swarmcache 0.14.0 or older"
    return f"swarmcache {version or 'of an unknown version'} (protocol {protocol})"
