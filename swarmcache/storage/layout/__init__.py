"""The fixed directories of a cache directory, and the files of its replicas."""
