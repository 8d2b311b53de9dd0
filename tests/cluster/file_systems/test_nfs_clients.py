"""The file system suite on the kernel's NFS, with root squash, root's daemons and two users."""

import shlex

import pytest

from testbed.box import REPOSITORY
from tests.file_systems.checks import AT_ONCE, CHECKS, changes_are_noticed
from tests.support.nfs import MOUNT_POINTS, new_guest

SUITE_MAX_S = 1200

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(SUITE_MAX_S + 300)]


@pytest.fixture(scope="module")
def guest():
    with new_guest(systemd=False) as guest:
        guest.run("server; node n1; node n2")
        yield guest


@pytest.mark.parametrize("version", MOUNT_POINTS)
def test_all_checks_pass(guest, version):
    script = f"""
        cd {shlex.quote(str(REPOSITORY))}; export -f on served
        TMPDIR=/var/tmp python -m tests.file_systems {MOUNT_POINTS[version]} --hosts n1,n2 \\
            --users ann,bob --launcher 'bash -c "on {{host}} $0"' --served served
    """

    table = guest.run(script, SUITE_MAX_S)

    print(table)
    assert table.count("| ok |") == len(CHECKS)
    assert f"{changes_are_noticed.__doc__} | ok | {AT_ONCE}" in table
