"""The *file workers*: small processes that make the system calls for batches of files.

One interpreter handles only so many files a second, however many threads it has. ``pool.py`` starts
the workers and hands out the batches, ``operations.py`` has what is done to a batch, and
``worker.py`` is the program.
"""
