"""The extent of the sweeps over disk faults and power cuts, and a place for their states."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

# Each call site fails at most twice. If that still leaves many calls, each fault takes a different
# ninth of them. FAULTS=all takes all (some minutes).
ALL_FAULTS = os.environ.get("FAULTS") == "all"
SEED = 20_141_006
# States of each scenario in each model, chosen at random; CRASH_STATES=all takes all (an hour).
STATES = os.environ.get("CRASH_STATES", "20")


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory to build states in, on a tmpfs if possible."""
    above = "/dev/shm" if os.access("/dev/shm", os.W_OK) else "/var/tmp"
    place = Path(tempfile.mkdtemp(dir=above, prefix="swarmcache-test-"))
    yield place
    shutil.rmtree(place)
