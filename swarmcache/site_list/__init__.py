"""The site list: the paths of ``site.paths``, which each daemon keeps cached and pinned.

``logic/keeper.py`` makes the decisions, and ``driver.py`` carries them out.
"""
