"""The process that the user starts. It launches the agents, and runs the job's command."""

import time

# When ``run`` began to load its code. The start of the process is no measure of that, since a
# script may end with ``exec swarmcache run``.
BEGAN_S = time.monotonic()
