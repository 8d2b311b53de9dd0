"""The exchange of chunks with neighbours."""
