"""The daemon's pages of a view's ledger agree with the view's files."""

import os
import random

import pytest

from swarmcache.directories.logic.views import Given
from swarmcache.store.records import given
from swarmcache.store.records.given import PagedLedger, encode_given, read_given
from swarmcache.values.paths import is_below


@pytest.mark.parametrize("seed", range(3))
def test_the_pages_have_what_the_files_have(tmp_path, monkeypatch, request, seed):
    monkeypatch.setattr(given, "_PAGE_ENTRIES", 3)
    rng, ledger, fd = random.Random(seed), PagedLedger(), os.open(tmp_path, os.O_RDONLY)
    request.addfinalizer(lambda: os.close(fd))

    def some_path():
        return b"".join(rng.choices([b"/a", b"/a.b", b"/a0", b"/b"], k=rng.randint(1, 3)))

    for number in range(60):
        if not rng.randrange(12):  # a job has emptied its view
            for path in tmp_path.iterdir():
                path.unlink()
        elif not rng.randrange(12):  # a restart
            ledger = PagedLedger()

        ledger.open(fd)
        expected = read_given(fd)
        assert {path: ledger.get(path) for path in expected} == expected
        for top in (b"", some_path(), some_path()):
            assert ledger.below(top) == sorted(
                p for p in expected if expected[p] and is_below(p, top)
            )

        changes = {some_path(): rng.choice([None, Given(number, 1, 2, 3)]) for _ in range(12)}
        with (tmp_path / os.fsdecode(ledger.next_name)).open("xb") as file:
            file.write(encode_given(changes))
        ledger.note_written(changes, fd)
