"""Optional programs that some tests need."""

import os
import shutil

import pytest


def installed(program):
    """The path of a program. Without it the test is skipped, or in CI fails."""
    give_up = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
    return shutil.which(program) or give_up(f"{program} is not installed")
