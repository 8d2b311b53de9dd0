"""Which entries of a later listing ``cp -r`` lacks, and which of them fail a checkpoint."""

import stat
from types import SimpleNamespace as Fields

import pytest

from swarmcache.client.cp.source_changes import MARKER_MAX_BYTES
from swarmcache.client.cp.tree.catch_up import CatchUp

LARGE = MARKER_MAX_BYTES + 1


def entry(path, *, error="", is_directory=False):
    parent = Fields(real_target=path.rpartition(b"/")[0]) if path.count(b"/") > 1 else None
    paths = Fields(source=path, real_target=path)
    return Fields(paths=paths, parent=parent, error=error, is_directory=is_directory)


def status(size_bytes=1, kind=stat.S_IFREG, inode=1):
    return Fields(st_mode=kind, st_size=size_bytes, st_ino=inode)


def catch_up(*, earlier_bytes=None, later=()):
    """``/old`` is at the destination already, and the other directories are new."""
    units = {b"/old": None, b"/ckpt": "sound", b"/plots": "sound", b"/failed": "withheld"}
    ledger = Fields(
        directories={path: Fields(unit=unit) for path, unit in units.items()},
        leaves={b"/ckpt/staged": None},
        withheld_by=lambda unit: unit != "sound",
        is_in_checkpoint=lambda source: not source.startswith(b"/plots"),
    )
    ledger.directories |= {path: Fields(unit="sound") for path in (b"/old/late", b"/old/early")}

    set_aside = {b"/ckpt/a": (Fields(status=status(earlier_bytes)), None)} if earlier_bytes else {}
    late = Fields(directories=lambda: {b"/old/late"}, leaves=lambda: later, set_aside=set_aside)
    return CatchUp(None, ledger, late)


@pytest.mark.parametrize(
    ("listed", "is_gap"),
    [
        (entry(b"/old"), False),
        (entry(b"/old/new"), True),
        (entry(b"/ckpt/new"), True),
        (entry(b"/ckpt/staged"), False),
        (entry(b"/failed/new"), False),
        (entry(b"/unknown/new"), False),
        (entry(b"/old/late"), False),
        (entry(b"/old/late", error="unreadable"), True),
        (entry(b"/old/early", error="unreadable"), False),
    ],
)
def test_a_gap_is_what_a_directory_to_be_published_lacks(listed, is_gap):
    gaps = catch_up()._gaps_among([entry(b"/unknown/first"), listed])

    assert list(gaps) == [listed.paths.real_target] * is_gap


@pytest.mark.parametrize(
    ("gap", "found", "breaks"),
    [
        (entry(b"/ckpt/a"), status(), True),
        (entry(b"/ckpt/a"), None, True),
        (entry(b"/ckpt/a"), status(kind=stat.S_IFLNK), False),
        (entry(b"/ckpt/a", is_directory=True), None, False),
        (entry(b"/plots/a"), status(), False),
        (entry(b"/old/a"), status(), False),
    ],
)
def test_only_a_file_in_a_new_checkpoint_fails_it(gap, found, breaks):
    assert catch_up()._breaks_checkpoint(gap, found) is breaks


@pytest.mark.parametrize(
    ("earlier_bytes", "found", "later", "breaks"),
    [
        (1, status(2), [], True),
        (LARGE, status(inode=2), [], False),
        (LARGE, None, [b"/plots/b"], False),
        (LARGE, status(inode=2), [b"/plots/b", b"/ckpt/b"], True),
        (MARKER_MAX_BYTES, status(inode=2), [b"/ckpt/b"], False),
    ],
)
def test_an_earlier_version_will_do_if_it_is_whole_and_not_beside_later_files(
    earlier_bytes, found, later, breaks
):
    state = catch_up(earlier_bytes=earlier_bytes, later=later)

    assert state._breaks_checkpoint(entry(b"/ckpt/a"), found) is breaks
