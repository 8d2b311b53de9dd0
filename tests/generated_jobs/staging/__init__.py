"""Staging jobs: generated jobs that move files between the file server and their own directories.

Such a job copies or links its inputs to the node, works there, and copies or mirrors the result
back. It may also empty the scratch directory that holds its cache. What it sees on the way may
differ from the plain run, so the test checks one rule instead of each outcome:

    ``swarmcache cp``, and a mirror onto a mounted directory, lose no original that the plain job
    keeps.

The plain job uses ``swarmcache cp`` too, but has no cache. ``tests/integration/cp`` compares that
with GNU ``cp``. The rule has one exception, in ``Originals.note_edit_below``.

``generator`` makes a ``Job`` from a seed, ``comparison`` runs it, and ``originals`` has the rule.
"""
