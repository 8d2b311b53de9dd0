"""The command lines of ``run``, ``exec``, ``start`` and ``stop``.

The package ``swarmcache.run`` does their work.
"""

import time

# When Python has started, and the code archive is built and open.
LOADED_S = time.monotonic()
