"""Files on their way to become replicas."""
