"""The command lines of ``run``, ``exec``, ``start`` and ``stop``."""

import time

# When Python has started, and the code archive is built and open.
LOADED_S = time.monotonic()
