"""Keeps the paths that jobs were given valid until those jobs end (see ``core/claims.py``).

When a claimed copy is evicted, each of its files becomes a link to its original. These links, their
directories and what jobs have written there are the copy's *remains*, which go with the last claim.
A claimed copy that has no original is not evicted for another job.
"""
