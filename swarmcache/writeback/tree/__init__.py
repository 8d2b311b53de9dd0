"""``swarmcache cp -r``: stages all sources on the file server, and then publishes them.

Beside a running job this may take several *passes*: see ``docs/internals/recursive-copy.md``.

A *unit* is what one rename publishes: a new directory with all below it, or a file or link in an
existing directory. Any file or link could be a marker that points to what is missing. So after a
failure, only those complete new directories are published whose files are all older than the
source that failed. A binary file that merely grows, and is not named like a checkpoint, withholds
less: see ``withheld`` in ``logic/late_entries.py``.

As with ``cp -r``, links in the tree are copied as links, and existing directories are merged. A
link named on the command line is followed, as source or destination, with the exceptions of
``named.py``. A link below it is not, because another user may have planted it.

Invariant: no file or link is published before all data of its pass is on the file server,
except for the finished results beside such a file.
"""
