"""Who sees and removes the files of a killed job in the cache of root's daemon."""

import os

import pytest

from swarmcache.values.views import TOLD_MARK
from testbed.box import wait_until
from tests.support.local_daemons import LocalDaemons
from tests.support.trees import write
from tests.support.users import ANN, BEN

pytestmark = [pytest.mark.slow, pytest.mark.as_root]


def killed_files_of_ann(node, root, name):
    write(root.parent, {"source": "x"})
    assert node.run("get", root.parent / "source", uid=ANN).returncode == 0
    top = root / str(ANN) / f"swarmcache-killed-{name}"
    write(top, {"checkpoint": "9"})
    for path in (top, top / "checkpoint"):
        os.chown(path, ANN, ANN)
    return top


@pytest.mark.parametrize("remover", [ANN, 0])
def test_only_their_user_and_root_see_and_remove_them(root, remover):
    with LocalDaemons(root.parent) as daemons:
        daemons.start_tracker()
        node = daemons.start_daemon(cache_dir=root)
        top = killed_files_of_ann(node, root, "7-ab")

        sees = [bytes(top) in node.run("ls", uid=uid).stderr for uid in (ANN, 0, BEN)]
        assert sees == [True, True, False]
        assert node.run("rm", top, uid=BEN).returncode == 1 and (top / "checkpoint").exists()
        assert node.run("rm", top, uid=remover).returncode == 0 and not top.exists()


def test_the_daemon_removes_only_those_that_a_job_has_named(root):
    with LocalDaemons(root.parent) as daemons:
        daemons.start_tracker()
        node = daemons.start_daemon(
            cache_dir=root, settings="[cache]\nmin_age = 0\nmax_age = 0.2\n"
        )
        untold, told = (killed_files_of_ann(node, root, name) for name in ("1", "2"))

        (told / os.fsdecode(TOLD_MARK)).touch()

        wait_until(lambda: not told.exists(), 60, "the expiry")
        assert (untold / "checkpoint").exists()
