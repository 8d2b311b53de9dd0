"""What ``ls``, ``rm``, ``pin``, ``unpin`` and ``verify`` act on: files and directories alike."""
