"""The site list: the paths of ``site.paths``, which each daemon keeps cached and pinned."""
