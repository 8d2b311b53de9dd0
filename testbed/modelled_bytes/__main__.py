"""The ``swarmcache`` command with modelled bytes. The node's directory precedes its arguments."""

import runpy
import sys
from pathlib import Path

from testbed.modelled_bytes.replacements import install

install(Path(sys.argv.pop(1)))
runpy.run_module("swarmcache", run_name="__main__")
