"""Site copies belong to the site: in locations, limits, pins and the count of saved bytes."""

import json
import signal
import tempfile
from pathlib import Path

import pytest

from testbed.box import wait_until
from tests.support.directories.site_copies import get
from tests.support.directories.site_list import Site, wait_for_log
from tests.support.local_daemons import PATIENCE_S, LocalDaemons
from tests.support.trees import put
from tests.support.users import ANN

pytestmark = [pytest.mark.as_root, pytest.mark.slow]

LARGE_BYTES = 2 << 20
SMALL_BYTES = 4 * 1000  # of a ``Site.tree``, together


@pytest.fixture
def site():
    with tempfile.TemporaryDirectory() as name, LocalDaemons(Path(name)) as daemons:
        Path(name).chmod(0o755)
        daemons.start_tracker()
        yield Site(Path(name), daemons)


def prefetch(node, path):
    done = node.run("prefetch", "--all", path)
    assert done.returncode == 0, done.stderr


def hits(node):
    """The number of hits in the totals and in the histogram, and their bytes."""
    status = node.status()["node"]
    timed = status["get_durations"]["hit"]["counts"][-1]
    return status["totals"]["hits"], timed, status["hit_bytes"]


def test_a_user_locates_the_small_files_of_a_site_copy(site):
    tree = site.tree("data")
    a, b = site.start("a"), site.start("b")
    prefetch(a, tree)
    own_copy, _ = get(a, tree, ANN)

    def replicas(*options):
        files = json.loads(a.run("locate", "--json", *options, tree, uid=ANN).stdout)
        (file,) = (each for each in files if each["path"] == str(tree / "small/0"))
        return [(Path(each["path"]), each["linked"]) for each in file["replicas"]]

    on_b = b.cache_dir / own_copy.relative_to(a.cache_dir)
    assert replicas() == [(own_copy / "small/0", True), (on_b / "small/0", False)]
    assert replicas("--limit=1") == [(own_copy / "small/0", True)]


def test_a_users_hosts_counts_a_site_copy(site):
    tree = site.tree("data")
    node = site.start("a")
    prefetch(node, tree)

    _, size = node.run("hosts", tree, uid=ANN).stdout.split()

    assert int(size) == LARGE_BYTES + SMALL_BYTES


def test_the_limit_per_user_binds_users_but_not_site_copies(site):
    first, second, of_ann = map(site.tree, ("first", "second", "of_ann"))
    put(of_ann / "larger", 2 * LARGE_BYTES)
    limits = '[cache]\nmax_usage_per_user = "3MiB"\nmin_age_above_share = "0s"\n'
    node = site.start("a", more=limits)

    prefetch(node, first)
    prefetch(node, second)

    assert {Path(each["path"]) for each in node.listed("-d")} == {first, second}
    assert b"max_usage_per_user" in node.run("get", of_ann, uid=ANN).stderr


def test_what_the_list_pins_does_not_count_against_a_users_limit(site):
    tree, model = site.tree("data"), put(site.sources / "model", 3 * LARGE_BYTES)
    put(tree / "shard", 3 * LARGE_BYTES)
    first, second, third = (put(site.sources / name, LARGE_BYTES) for name in "123")
    limits = '[cache]\nmax_usage_per_user = "5MiB"\nmin_age_above_share = "0s"\n'
    node = site.start("a", tree, model, more=limits)
    wait_for_log(node, "is cached and pinned", 2)

    def own_files():
        return {Path(each["path"]) for each in node.listed(uid=ANN)} & {first, second, third}

    for path in (tree, model, first, second):
        assert node.run("get", "--strict", path, uid=ANN).returncode == 0
    assert own_files() == {first, second}

    # The limit still binds, and giving up the older copy of the listed directory does not help.
    node.wait_until_idle()
    assert node.run("get", "--strict", third, uid=ANN).returncode == 0
    assert own_files() == {second, third}


def test_a_pin_on_the_target_of_a_prefetch_frees_what_the_source_loses(site):
    tree = site.tree("data")
    a, b = site.start("a"), site.start("b")
    prefetch(a, tree)
    b.run("pin", tree).check_returncode()

    def pinned_large_files():
        large = [each for each in b.listed() if each["size_bytes"] == LARGE_BYTES]
        return [Path(each["path"]).name for each in large if each["pinned_by"]]

    assert pinned_large_files() == ["large"]

    (tree / "large").unlink()
    put(tree / "newer", LARGE_BYTES)
    prefetch(a, tree)

    assert pinned_large_files() == ["newer"]


def test_only_a_users_request_counts_as_a_hit_and_only_once(site):
    tree, file = site.tree("data"), put(site.sources / "model", LARGE_BYTES)
    put(tree / "second", LARGE_BYTES)
    a, b = site.start("a"), site.start("b")
    for node in (a, a, b):
        prefetch(node, tree)
        prefetch(node, file)
    assert hits(a) == hits(b) == (0, 0, 0)

    get(a, tree, ANN)

    assert hits(a) == (1, 1, 2 * LARGE_BYTES + SMALL_BYTES)


def test_the_cached_large_files_of_a_new_directory_count_as_saved(site):
    tree = site.tree("data")
    node = site.start("a")
    node.get(tree / "large")

    get(node, tree, ANN)

    assert hits(node) == (0, 0, LARGE_BYTES)


def test_forget_says_which_paths_the_list_brings_back(site):
    tree, other, unlisted = map(site.tree, ("data", "data2", "unlisted"))
    link = site.sources / "current"
    link.symlink_to(tree)
    node = site.start("a", link, other)
    wait_for_log(node, "is cached and pinned", 2)

    def named(*arguments):
        lines = node.run("forget", "--unused-for=0", *arguments).stderr.decode().splitlines()
        return [Path(line.split("'")[1]) for line in lines if "fetch it again" in line]

    assert named(tree) == []  # the pin keeps it
    assert named("--force", unlisted) == []
    assert named("--force", tree / "small") == [link]
    assert named("--force", site.sources) == [link, other]


@pytest.mark.parametrize("gossip", ["", '[gossip]\nrate_max = "off"\n'], ids=["gossip", "tracker"])
def test_forget_names_a_node_that_is_down_and_fails(site, gossip):
    tree = site.tree("data")
    a, b = (site.start(name, more=gossip) for name in "ab")
    address = b.status()["node"]["address"]
    a.get(tree)
    a.wait_until_idle()
    b.process.send_signal(signal.SIGTERM)

    def is_known_to_be_down():
        status = a.status()
        alive = [each for each in status["members"] or [] if each["state"] in ("alive", "suspect")]
        return address not in [each["node"] for each in [*alive, *status["cluster"]["nodes"]]]

    wait_until(is_known_to_be_down, PATIENCE_S, "the news of the shutdown")

    done = a.run("forget", "--force", "--unused-for=0", tree)

    assert done.returncode == 1
    assert done.stderr.decode().count(f"({address}): it is down") == 1
    assert a.listed() == []
