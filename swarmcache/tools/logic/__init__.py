"""What the web dashboard shows, computed without I/O. Start reading at ``overview``."""
