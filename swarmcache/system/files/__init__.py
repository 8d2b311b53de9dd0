"""File system access: system calls, hung disks, users' directories, and which files are in use."""
