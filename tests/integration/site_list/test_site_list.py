"""Each daemon keeps the paths of ``site.paths`` cached and pinned."""

import os
import re
import shutil
import signal

import pytest

from testbed import fork_server
from testbed.box import wait_until
from tests.support.directories.site_copies import get
from tests.support.directories.site_list import LIST, ME, copy_of, pins, site, wait_for_log
from tests.support.fuse_server import FuseServer
from tests.support.local_daemons import COMMAND, PATIENCE_S
from tests.support.trees import contents, put
from tests.support.users import ANN, BEN

__all__ = ["site"]  # fixture

pytestmark = pytest.mark.slow


def wait_for_pins(node, expected):
    wait_until(lambda: pins(node) == expected, PATIENCE_S, f"the pins {expected}")


@pytest.mark.smoke
def test_a_node_that_returns_empty_gets_the_list_from_its_peer(site):
    tree, file = site.tree("data"), site.sources / "model"
    put(file, 5000)
    a, b = (site.start(name, tree, file) for name in "ab")
    for node in (a, b):
        wait_for_log(node, "is cached and pinned", 2)
    b.kill()
    shutil.rmtree(b.cache_dir)

    b = site.start("b", tree, file)

    wait_for_pins(b, {tree: [LIST], file: [LIST]})
    assert contents(copy_of(b, tree)) == contents(tree)
    assert copy_of(b, file).read_bytes() == file.read_bytes()
    assert b.status()["node"]["read_bytes"] == 0


def test_a_head_without_a_daemon_sees_a_gap_and_a_full_disk(site):
    tree = site.tree("data")
    site.start("a", tree)
    site.start("b", tree, more='[cache]\nmax_usage = "1MiB"\n')
    head = site.directory / "head.toml"
    address = site.daemons.tracker.address
    head.write_text(f'[cluster]\ntracker = "{address}"\n[daemon]\nsocket = "{head}.sock"\n')

    def status():
        command = [*COMMAND, "status", "--config", head]
        return fork_server.run(command, capture_output=True, env={}, cwd="/").stdout.decode()

    def shows(*patterns):
        text = status()
        return all(re.search(pattern, text) for pattern in patterns)

    gap = (r"2\.0 ?MiB +1 of 2 nodes", "is not on .*max_usage", "connected +cache full")
    wait_until(lambda: shows(*gap), PATIENCE_S, "the gap")

    site.daemons.tracker.kill()
    site.daemons.start_tracker(listen=address)
    wait_until(lambda: shows(*gap), PATIENCE_S, "the gap after a restart of the tracker")


@pytest.mark.as_root
def test_only_root_sees_the_reasons_of_a_gap(site):
    node = site.start("a", site.sources / "missing")

    def doctor(uid=None):
        return node.run("doctor", uid=uid).stdout.decode()

    wait_until(lambda: "No such file" in doctor(), PATIENCE_S, "the reason")
    of_ann = doctor(ANN)
    assert "missing is on 0 of 1 nodes" in of_ann and "No such file" not in of_ann


@pytest.mark.as_root
def test_users_share_the_listed_files(site):
    tree = site.tree("data")
    node = site.start("a", tree)
    wait_for_log(node, "is cached and pinned")

    for uid in (ANN, BEN):
        copy, moved_bytes = get(node, tree, uid)

        assert moved_bytes == 0
        assert (copy / "small/0").samefile(copy_of(node, tree) / "small/0")


def test_a_path_that_leaves_the_list_loses_only_the_pin_of_the_list(site):
    by_hand, dropped, at_restart = map(site.tree, ("by_hand", "dropped", "at_restart"))
    file = site.sources / "model"
    put(file, 5000)
    node = site.start("a", by_hand, dropped, file)
    wait_for_log(node, "is cached and pinned", 3)
    assert node.run("pin", by_hand).returncode == 0
    refused = node.run("rm", dropped)
    assert b"pinned by site.paths: take it off that list first" in refused.stderr

    site.reload(node, "a", site.settings([at_restart]))

    wait_for_pins(node, {by_hand: [ME], at_restart: [LIST]})
    assert contents(copy_of(node, dropped)) == contents(dropped)
    assert "the daemon runs with site." not in node.run("doctor").stdout.decode()

    node.end()
    wait_for_pins(site.start("a"), {by_hand: [ME]})


def test_invalid_settings_change_nothing(site):
    tree = site.tree("data")
    node = site.start("a", tree)
    wait_for_log(node, "is cached and pinned")

    site.reload(node, "a", site.settings(["relative/path"]))

    wait_for_log(node, "keeping the current site.paths")
    assert pins(node) == {tree: [LIST]}


def test_the_copy_follows_its_source_and_the_pin_follows_a_link(site):
    first, second, current = site.tree("v1"), site.tree("v2"), site.sources / "current"
    current.symlink_to("v1")
    node = site.start("a", current, interval="1s")
    wait_for_pins(node, {first: [LIST]})

    put(first / "new", 10)
    wait_until((copy_of(node, first) / "new").exists, PATIENCE_S, "the new file")

    (site.sources / "next").symlink_to("v2")
    (site.sources / "next").replace(current)
    wait_for_pins(node, {second: [LIST]})


@pytest.mark.parametrize(
    ("left", "reason"), [(None, "No such file"), (0o755, "not mounted"), (0, "")]
)
def test_an_outage_removes_no_copy_even_across_a_restart(site, left, reason):
    """``left``: the mode of the empty mount point, if there is one."""
    tree = site.tree("data")
    expected = contents(tree)
    node = site.start("a", tree)
    wait_for_log(node, "is cached and pinned")
    node.wait_until_idle()
    node.end()
    away = tree.rename(site.sources / "away")
    if left is not None:
        tree.mkdir(mode=left)

    node = site.start("a", tree, interval="1s")

    wait_for_log(node, "will be retried")
    assert reason in node.said()
    assert contents(copy_of(node, tree)) == expected
    assert pins(node) == {tree: [LIST]}

    put(away / "new", 10)
    away.replace(tree)
    wait_until((copy_of(node, tree) / "new").exists, PATIENCE_S, "the new file")


@pytest.mark.box
@pytest.mark.parametrize("name", ["", "model"], ids=["directory", "file"])
def test_what_lies_below_a_mount_point_does_not_replace_the_copy(site, name):
    point = site.sources / "nfs"
    put(point / "NOT_MOUNTED", 10)
    put(point / "model", 10)
    with FuseServer(point) as server:
        server.put("model", b"of the server")
        node = site.start("a", point / name)
        wait_for_log(node, "is cached and pinned")
        node.wait_until_idle()
        node.end()

    node = site.start("a", point / name, interval="1s")

    wait_for_log(node, "now on a local file system")
    assert (copy_of(node, point) / "model").read_bytes() == b"of the server"
    assert pins(node) == {point / name: [LIST]}

    # The way to accept a deliberate move.
    site.reload(node, "a", site.settings([]))
    wait_for_pins(node, {})
    site.reload(node, "a", site.settings([point / name], interval="1s"))
    wait_for_pins(node, {point / name: [LIST]})


def test_a_changed_file_that_does_not_fit_twice_is_updated(site):
    file = put(site.sources / "model", 12 << 20)
    node = site.start("a", file, more='[cache]\nmax_usage = "28MiB"\n')
    wait_for_log(node, "is cached and pinned")
    node.wait_until_idle()
    put(file, 13 << 20)

    node.process.send_signal(signal.SIGHUP)

    wait_for_log(node, "is cached and pinned: 13")
    assert copy_of(node, file).read_bytes() == file.read_bytes()
    assert pins(node) == {file: [LIST]}


def test_the_checks_protect_no_copy_from_its_successor(site):
    """All of this happens within ``cache.min_age``."""
    current, other = site.sources / "current", put(site.sources / "other/shard", 6 << 20).parent
    first, second = (put(site.sources / name / "shard", 6 << 20).parent for name in ("v1", "v2"))
    current.symlink_to("v1")
    tight = '[cache]\nmax_usage = "17MiB"\n'
    node = site.start("a", current, more=tight)
    wait_for_pins(node, {first: [LIST]})

    current.unlink()
    current.symlink_to("v2")
    node.wait_until_idle()
    node.process.send_signal(signal.SIGHUP)
    wait_for_pins(node, {second: [LIST]})

    (second / "shard").rename(second / "renamed")
    node.wait_until_idle()
    node.process.send_signal(signal.SIGHUP)
    wait_until((copy_of(node, second) / "renamed").exists, PATIENCE_S, "the new name")
    wait_for_pins(node, {second: [LIST]})

    node.wait_until_idle()
    site.reload(node, "a", site.settings([other, current], more=tight))
    wait_for_pins(node, {other: [LIST]})


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_a_copy_that_lacks_unreadable_files_is_a_gap(site):
    whole, partial = site.tree("whole"), site.tree("partial")
    os.mkfifo(whole / "fifo")
    (partial / "large").chmod(0)
    node = site.start("a", whole, partial)

    def doctor():
        return node.run("doctor").stdout.decode()

    wait_until(lambda: f"it lacks {partial}/large" in doctor(), PATIENCE_S, "what it lacks")
    wait_for_log(node, "is cached and pinned", 2)
    assert "partial is on 0 of 1 nodes" in doctor()
    assert node.said().count("only in part") == 1


def test_a_path_that_does_not_fit_blocks_neither_the_others_nor_a_job(site):
    huge, tree, of_job = site.tree("huge"), site.tree("data"), site.sources / "input"
    put(huge / "shard", 40 << 20)
    put(of_job, 5000)

    node = site.start("a", huge, tree, more='[cache]\nmax_usage = "32MiB"\n')

    wait_for_log(node, "will be retried")
    wait_for_pins(node, {tree: [LIST]})
    assert node.get(of_job) == [bytes(copy_of(node, of_job))]
    assert not any(node.status()["node"]["fallbacks"].values())


def test_a_check_is_not_a_hit(site):
    tree, file = site.tree("data"), site.sources / "model"
    put(file, 5000)
    node = site.start("a", tree, file)
    wait_for_log(node, "is cached and pinned", 2)
    assert node.run("unpin", "--all-users", tree, file).returncode == 0

    node.process.send_signal(signal.SIGHUP)

    wait_for_pins(node, {tree: [LIST], file: [LIST]})
    status = node.status()["node"]
    assert (status["totals"]["hits"], status["hit_bytes"]) == (0, 0)


def test_only_the_fetches_of_jobs_count_as_requests(site):
    tree, file = site.tree("data"), put(site.sources / "model", 5000)
    for number in range(40):  # several packs, which travel as a group
        put(site.sources / "many" / str(number), 500_000)
    for name in "ab":  # from the file server, and then from a peer
        node = site.start(name, tree, file, site.sources / "many")
        wait_for_log(node, "is cached and pinned", 3)

        assert node.status()["node"]["totals"]["requests"] == 0

    node.get(put(site.sources / "input", 5000))
    assert node.status()["node"]["totals"]["requests"] == 1


@pytest.mark.parametrize("command", ["prefetch --all", "hosts", "locate"])
def test_a_head_without_a_daemon_refers_to_the_nodes(tmp_path, command):
    def complaint(listen):
        config = tmp_path / "config.toml"
        config.write_text(
            f'[cluster]\ntracker = "127.0.0.1:7380"\nsecret_file = "{tmp_path}/secret"\n'
            f'[tracker]\nlisten = "{listen}:7380"\n'
            f'[daemon]\nsocket = "{tmp_path}/none.sock"\n[cache]\ndir = "{tmp_path}/cache"\n'
        )
        arguments = [*COMMAND, *command.split(), "--config", config, config]
        return fork_server.run(arguments, capture_output=True, env={}, cwd="/").stderr.decode()

    on_head, elsewhere = complaint("0.0.0.0"), complaint("127.0.0.1")

    assert "on a node" in on_head and "swarmcache run" not in on_head
    assert "swarmcache run" in elsewhere
