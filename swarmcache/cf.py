"""The public entry point of ``swarmcache cf``; the command is in ``commands/cf/``.

The scripts that ``install-cf`` writes import ``run_cf`` from here, so this module cannot move.
"""

from swarmcache.base.console import EXIT_FAILED
from swarmcache.client.calls.names import BUNDLE_SUFFIX
from swarmcache.commands.cf.main import get_file, not_cached_code, run_cf

__all__ = ["BUNDLE_SUFFIX", "EXIT_FAILED", "get_file", "not_cached_code", "run_cf"]
