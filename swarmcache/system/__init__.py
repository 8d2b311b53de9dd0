"""The operating system, as every part uses it: processes, libraries, clocks and locks."""
