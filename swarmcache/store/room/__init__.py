"""The bytes and inodes that a disk stores and has reserved, and which disk makes room."""
