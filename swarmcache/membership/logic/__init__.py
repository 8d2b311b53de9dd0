"""The state machines of gossip, of failover and of shared swarms."""
