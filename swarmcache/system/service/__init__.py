"""What long-running processes need: the driver of state machines, threads, buffers and logs."""
