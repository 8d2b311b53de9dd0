"""``hf://`` names: snapshots of Hugging Face repositories in the user's Hub cache.

The client turns a name into a path on the shared file system (``resolver.py``), and caches that
like any other. The daemon knows nothing of the Hub, and never sees a token.
"""
