"""The file system suite: what swarmcache assumes and promises, checked on two clients.

It uses only the standard library, so that it runs from a checkout on any cluster.
``tests/cluster/file_systems/`` runs it on the file systems that CI has.
"""
