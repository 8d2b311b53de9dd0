"""The exchange of chunks with partners."""
