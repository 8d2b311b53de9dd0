"""The site list on real NFS with root squash. The host ``head`` runs its daemon under systemd."""

import json

import pytest

from testbed.box import wait_until
from tests.support.nfs import MARKS

pytestmark = MARKS

USERS = (2001, 2002, 2003)
DATA_BYTES = 60 * 20_000 + 3_000_000
CHECKSUM = "find -L . -type f | sort | xargs cat | md5sum"
# Counts the lines of this run of the unit, without starting Python.
LOGGED = """
logged() {
  local run=$(systemctl show --property InvocationID --value swarmcache)
  (($(journalctl "_SYSTEMD_INVOCATION_ID=$run" | grep -c "$2") >= $1)) || { pause 2; false; }
}
"""


@pytest.fixture(scope="module")
def guest(systemd_guest):
    systemd_guest.run(f"""
        {LOGGED}
        mkdir -p /export/data/small
        for n in {{1..60}}; do head -c 20000 /dev/urandom >/export/data/small/$n; done
        head -c 3000000 /dev/urandom >/export/data/shard
        install -d -m 700 /export/of_root
        echo secret >/export/of_root/file

        swarmcache setup --head --node
        printf '[site]\\npaths = ["/nfs/data", "/nfs/of_root"]\\n' >>/etc/swarmcache/config.toml
        systemctl daemon-reload
        systemctl enable --now swarmcache-tracker swarmcache
        node n1
        daemon n1
        wait_for 200 logged 1 'is cached and pinned'
        wait_for 200 grep 'is cached and pinned' /local/n1/log
    """)
    return systemd_guest


def served(guest):
    return int(guest.run("served"))


def wait_for_coverage(guest, path, holders, states):
    """Return the status of a path once it has these figures. They follow with a heartbeat."""

    def matching():
        listed = json.loads(guest.run("swarmcache status --json"))["cluster"]["site"]
        wanted = (path, holders, states)
        return [it for it in listed if (it["path"], it["holders"], it["states"]) == wanted]

    return wait_until(matching, 60, f"{path} on {holders} nodes, with the states {states}")[0]


def test_two_nodes_cost_one_copy_and_report_what_root_may_not_read(guest):
    assert served(guest) == DATA_BYTES

    denied = wait_for_coverage(guest, "/nfs/of_root", 0, {"unreadable": 2})
    assert "Permission denied" in denied["others"][0]["reason"]


def test_an_empty_node_gets_the_list_from_its_peer_and_its_users_read_nothing(guest):
    expected = guest.run(f"cd /export/data; {CHECKSUM}")
    guest.run("""
        systemctl stop swarmcache.socket swarmcache.service
        find /var/cache/swarmcache -mindepth 1 -delete
        umount /nfs
        echo 3 >/proc/sys/vm/drop_caches
        mount -t nfs -o vers=4.2,nolock nfs01:/export /nfs
    """)
    before = served(guest)

    guest.run(f"{LOGGED} systemctl start swarmcache; wait_for 200 logged 1 'is cached and pinned'")

    for uid in USERS:
        script = f'cd "$(swarmcache get --strict /nfs/data)"; {CHECKSUM}'
        as_user = f"setpriv --reuid {uid} --regid {uid} --clear-groups"
        assert guest.run(f"{as_user} bash -ec '{script}'") == expected
    assert served(guest) == before
    wait_for_coverage(guest, "/nfs/data", 2, {})


def test_a_hung_server_is_reported_blocks_no_job_and_removes_no_copy(guest):
    try:
        guest.run(f"""
            {LOGGED}
            echo local >/local/file
            server_stop
            systemctl reload swarmcache
            swarmcache get --strict /local/file
            wait_for 200 logged 1 '/nfs/data.*has not responded'
        """)
        wait_for_coverage(guest, "/nfs/data", 2, {"file_server_hangs": 1})
    finally:
        guest.run("server_start")

    guest.run(f"{LOGGED} wait_for 200 logged 2 'is cached and pinned'")
