"""``swarmcache demo``: a swarm of four nodes on one host. Start reading at ``run``."""
