"""Files and mounts: system calls, hung disks, and which files are in use."""
