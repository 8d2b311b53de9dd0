"""The fixed directories of a cache directory, and the open files of its replicas."""
