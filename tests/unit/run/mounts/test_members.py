"""The list of a bundle that is cached in part."""

import os
from collections import Counter

from swarmcache.run.logic.protocol import Input, InputKind
from swarmcache.run.mounts.members import give_list
from tests.support.trees import write


def test_a_member_costs_two_calls_and_its_directory_is_resolved_once(tmp_path, monkeypatch):
    def counting(call):
        def counted(path, *args, **options):
            calls[os.fsencode(path)] += 1
            return call(path, *args, **options)

        return counted

    names, calls = [f"data/{number}" for number in range(500)], Counter()
    write(tmp_path, dict.fromkeys(names, ""))
    (links := tmp_path / "links").mkdir()
    lines = [bytes(tmp_path / name) for name in names]
    given = Input(kind=InputKind.DATA, path=bytes(tmp_path / "all.bundle"), name="B")
    for name in ("stat", "lstat", "access"):
        monkeypatch.setattr(os, name, counting(getattr(os, name)))

    assert give_list(given, 0, lines, (), [bytes(links)])

    assert {calls[line] for line in lines} == {2}
    assert calls[bytes(tmp_path / "data")] < len(lines) / 2  # several threads may be the first
