"""Network I/O: control links, the chunk data plane and HTTP servers."""
