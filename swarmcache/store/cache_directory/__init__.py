"""One cache directory and the requests that it answers. ``cache_dir.py`` builds its parts."""
