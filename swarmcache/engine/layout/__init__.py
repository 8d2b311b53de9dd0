"""Where replicas and users' links lie in a cache directory. Clients may read it too."""
