"""Network I/O: control links, the chunk data plane, UDP and HTTP servers."""
