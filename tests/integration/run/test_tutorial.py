"""The part of the tutorial that needs no cluster."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.run.jobs import SWARMCACHE
from tests.support.tutorial import ON_ONE_MACHINE, follow


@pytest.mark.slow
@pytest.mark.usefixtures("user_namespaces")
def test_the_tutorial_gives_its_output_on_one_machine_also_when_repeated(tmp_path):
    env = {
        "PATH": f"{Path(SWARMCACHE).parent}:{os.defpath}",
        "SWARMCACHE_SOCKET": str(tmp_path / "no-daemon"),
    }

    def shell(script):
        words = ["bash", "-c", script]
        return subprocess.run(words, env=env, capture_output=True, text=True, check=False)

    for _ in range(2):
        follow(ON_ONE_MACHINE, tmp_path, shell)
