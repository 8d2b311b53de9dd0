"""Wire formats: control messages, the data plane, the local socket and authentication."""
