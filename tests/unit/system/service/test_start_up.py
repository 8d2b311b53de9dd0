"""The effect of ``lasting_imports`` on the garbage collector, tested in a subprocess."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import gc, weakref
from swarmcache.system.service.start_up import lasting_imports

class Cycle:
    def __init__(self):
        self.itself = self

with lasting_imports():
    early = [weakref.ref(Cycle()) for _ in range(10_000)]
late = [weakref.ref(Cycle()) for _ in range(10_000)]
assert late[0]() is None, "garbage is not collected any more"
gc.collect()
assert early[0]() is not None, "what was imported is looked through"
"""


def test_only_objects_created_after_the_imports_are_collected() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
