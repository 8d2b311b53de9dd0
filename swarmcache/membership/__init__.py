"""The daemon's place in the cluster: its ports, its tracker and the gossip."""
