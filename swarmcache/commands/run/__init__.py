"""The command lines of ``run``, ``exec``, ``start`` and ``stop``.

The package ``swarmcache.run`` does their work.
"""

import time

# When ``run`` began to load its code. The start of the process is no measure of that, since a
# script may end with ``exec swarmcache run``.
BEGAN_S = time.monotonic()
