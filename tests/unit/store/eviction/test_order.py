"""A real disk evicts in the order of ``eviction_order``, and as ``storage.md`` says."""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from random import Random

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.errors import NoSpace
from swarmcache.store.eviction import victims
from swarmcache.store.eviction.kept_directories import LastLook
from swarmcache.store.eviction.victims import Search
from swarmcache.store.index.rows import Replica, Trust
from swarmcache.store.logic.eviction import Candidate, Shares, Turn, choose_victims, eviction_order
from swarmcache.store.node.extraction import Extractions
from swarmcache.store.node.usage import measure_usage
from swarmcache.store.room.space import Demand
from swarmcache.system.files.disk_calls import Stamp
from swarmcache.values.usage import Use, by_reason
from tests.support.disk_helpers import REPOSITORY, User, a_file, fill, make_old
from tests.support.store.eviction import FILE_BYTES, HOUR_S
from tests.support.store.shares import ANN, BEN, CY, Node, file

PAGE = (REPOSITORY / "docs/internals/storage.md").read_text()
GB = 4 * FILE_BYTES  # as far as the example goes
CHUNK_BYTES = 1 << 20
IDLE_S = 300.0
DI = User(ANN.uid, "di")  # has too little to be above the share


@pytest.fixture
def node(tmp_path: Path):
    with ExitStack() as stack:
        yield Node(tmp_path, stack)


def age(node: Node, version, age_s: float) -> None:
    node.cache.disks.all[0].flush()
    make_old(node.root / "0", version, age_s=age_s)


def rows_after(heading: str) -> list[list[str]]:
    """The cells of the first table after a heading of the page."""
    table = re.search(r"^\|.*?\n\n", PAGE.partition(heading)[2], re.DOTALL | re.MULTILINE)[0]
    return [[cell.strip() for cell in row.split("|")[1:-1]] for row in table.split("\n")[2:-2]]


@pytest.mark.parametrize("row", rows_after("The requests are alternatives"), ids=lambda it: it[0])
def test_the_example_of_the_page(node: Node, row: list[str]) -> None:
    request, outcome, _ = row
    limit = re.search(r"limit of (\d+) GB", request)
    node.open(4 * 101, limit=limit and 4 * int(limit[1]), idle_s=IDLE_S)
    copies = {}
    for name, user, size_gb, age_s in [
        ("a", ANN, 30, 3 * HOUR_S),
        ("b", ANN, 50, 20 * 60),
        ("c", BEN, 20, 48 * HOUR_S),
    ]:
        copies[name], data = a_file(size_gb * GB, b"/nfs/" + name.encode())
        fill(node.cache.begin(copies[name], CHUNK_BYTES, user.name), data).publish([user])
        age(node, copies[name], age_s)
    (disk,) = node.cache.disks.all
    if "`a` is pinned" in request:
        disk.index.pin(copies["a"].version_id, ANN.uid)
    if "claims `a` and `b`" in request:
        disk.registry.claims.claim(Job(ANN.uid, "7"), [b"/nfs/a", b"/nfs/b"])

    requester, size_gb = re.match(r"(\w+) gets (\d+) GB", request).groups()
    new, _ = a_file(int(size_gb) * GB, b"/nfs/new")
    with pytest.raises(NoSpace) if outcome == "Nothing" else nullcontext():
        node.cache.begin(new, CHUNK_BYTES, requester.lower()).discard()

    gone = [name for name, copy in copies.items() if not disk.index.find(copy.version_id)]
    assert gone == re.findall(r"`(\w)`", outcome)


def test_both_tables_have_each_turn() -> None:
    in_docstring = re.findall(r"^ *\| (\d)", eviction_order.__doc__, re.MULTILINE)
    in_page = [row[0] for row in rows_after("### The turns")]

    assert in_docstring == in_page == [str(turn.value) for turn in Turn]


def test_the_evictor_takes_the_turns_in_their_order(node: Node) -> None:
    """Wherever it can be, the copy of a later turn is the older one."""
    node.open(100, idle_s=IDLE_S)
    (disk,) = node.cache.disks.all
    turns = [turn for turn in Turn if turn is not Turn.OUTDATED_EXTRACTION]
    versions = {turn: file(turn)[0] for turn in turns}
    node.get(ANN, *turns[:-1], *range(20, 40))
    node.get(CY, Turn.OLD)
    for turn, version in versions.items():
        age(node, version, HOUR_S * (0.5 if turn is Turn.YOUNG_ABOVE_SHARE else 10 * turn))
    for turn in (Turn.SUPERSEDED, Turn.OUTDATED):
        key = versions[turn].version_id
        with disk.store.lock:
            disk.editor.unlink(disk.index.find(key), ANN, outdated=True)
        disk.index.outdated.mark([key], superseded=turn is Turn.SUPERSEDED)
    build = Extractions(node.cache.trees).begin(CY, b"unpacked", 4096, 2)
    Path(os.fsdecode(build.path), "data").write_bytes(b"x")
    extraction = Path(os.fsdecode(build.commit()))
    (cached,) = disk.registry.all()
    cached.record.outdated, cached.record.used_s = True, time.time() - 2 * HOUR_S
    demand = Demand(file(50)[0], 1, user=BEN.name)

    for last in Turn:
        disk.evictor.make_room(1, outdated=[versions[Turn.SPARE].version_id], demand=demand)

        left = {*node.cached(), *[Turn.OUTDATED_EXTRACTION] * extraction.exists()}
        assert [turn for turn in Turn if turn not in left] == list(Turn)[:last]


def fill_index(node: Node, random: Random, count: int) -> list[Candidate]:
    """Add random rows, of which some are pinned or claimed. Returns the idle ones."""
    (disk,), now_s, idle = node.cache.disks.all, time.time(), []
    for number in range(count):
        key, path, size_bytes = random.randbytes(32), b"/nfs/%d" % number, 2 * random.randint(1, 5)
        age_s = random.choice([0, 1000, 4000, 20_000, 90_000]) + random.uniform(0, 200)
        users = random.choice([[ANN], [ANN], [ANN], [BEN], [BEN], [CY], [ANN, DI]])
        stamp = Stamp(size_bytes, 0, 0, 0)
        row = Replica(key, path, 1, size_bytes, Trust.DOUBTFUL, stamp, 0.0, now_s - age_s, 0.0)
        disk.index.insert([row], users)

        if is_pinned := random.random() < 0.1:
            disk.index.pin(key, ANN.uid)
        if is_claimed := random.random() < 0.1:
            disk.registry.claims.claim(Job(ANN.uid, "7"), [path])
        if age_s > IDLE_S and not (is_pinned or is_claimed):
            names = tuple(user.name for user in users)
            idle.append(Candidate(key, size_bytes, row.last_used_s, 0, names, age_s < HOUR_S))
    return idle


@pytest.mark.parametrize("seed", range(4))
def test_the_oldest_rows_give_the_victims_that_all_would(node: Node, monkeypatch, seed) -> None:
    """The index sorts by use, and a search reads only a few.

    That gives the same victims, except for what ``storage.md`` names: files that other nodes have,
    and copies that have no user, or several who are all above the share.
    """
    monkeypatch.setattr(victims, "CHOICE_MIN", 2)
    monkeypatch.setattr(victims, "CHOICE_PER_USER_MIN", 1)
    random = Random(seed)
    node.open(100, idle_s=IDLE_S)
    idle = fill_index(node, random, 150)
    (disk,) = node.cache.disks.all
    charges = {name: size_bytes for name, _, size_bytes in disk.index.usage()}

    def ids(search, *arguments) -> list[bytes]:
        with suppress(NoSpace):
            return [victim.copy_id for victim in search(*arguments)]
        return []

    for _ in range(12):
        wanted, user = random.randint(1, 400), random.choice([*charges, "ed"])
        shares = Shares.of(charges, user, wanted, sum(charges.values()))
        own = [copy for copy in idle if user in copy.users]
        for_space = choose_victims(idle, wanted, time.time(), shares=shares)
        for_limit = choose_victims(own, wanted, time.time())

        search = Search(disk.registry)
        assert ids(search.for_space, wanted, shares) == [copy.copy_id for copy in for_space]
        assert ids(search.for_limit, wanted, user) == [copy.copy_id for copy in for_limit]


@pytest.mark.parametrize("seed", range(2))
def test_the_sums_of_the_account_and_of_a_refusal_are_those_of_each_copy(node: Node, seed) -> None:
    """Both take short cuts through the index. The sizes are even, so two users can share them."""
    node.open(100)
    fill_index(node, Random(seed), 150)
    (disk,) = node.cache.disks.all
    rows = [row for page in disk.index.occupants() for row in page]
    stays = node.cache.why([row.version_id for row in rows])
    expected: Counter[Use] = Counter()
    for row in rows:
        expected[stays[row.version_id].reason] += row.stored_bytes

    refusal = Search(disk.registry).kept("", LastLook()).sizes
    account = by_reason(measure_usage(node.cache.disks))

    assert set(expected) == {Use.PINNED, Use.CLAIMED, Use.YOUNG, Use.IDLE}
    assert {use: account[use] for use in expected} == expected
    assert {use: refusal[use] for use in expected} == {**expected, Use.IDLE: 0}
