"""The filter rules that hide stand-ins, as the real rsync reads them."""

import os
import random
import subprocess

import pytest

from swarmcache.run.copying import stand_ins
from swarmcache.run.copying.stand_ins import Change, Spared, filter_rules
from swarmcache.system.files import attributes
from tests.support.tools import installed

STEMS = ("a", "b c", "*", "[x]", "back\\slash", "q?\\", "#", " ", "new\nline")


@pytest.mark.parametrize("seed", range(12))
def test_rsync_changes_the_wanted_entries_and_no_others(tmp_path, seed):
    rng = random.Random(seed)
    share_hidden = {".in": rng.choice([0.2, 1]), ".out": rng.choice([0, 0.9]), "": rng.random()}
    names = [f"{top}{stem}{end}" for top in ("", "d/") for stem in STEMS for end in share_hidden]
    hidden = {name for name in names if rng.random() < share_hidden[os.path.splitext(name)[1]]}
    for side in ("from", "to"):
        (tmp_path / side / "d").mkdir(parents=True)
        for name in names:
            (tmp_path / side / name).write_text(side)
    (tmp_path / "to/d/gone").touch()
    changes = {name: Change(b">f", os.fsencode(name), b"", b"") for name in names}
    wanted = [changes[name] for name in names if name not in hidden]
    wanted.append(Change(b"*deleting", b"d/gone", b"", b""))
    rules = filter_rules(Spared(wanted, [changes[name] for name in sorted(hidden)], []), b"\n")
    (tmp_path / "rules").write_bytes(rules)

    words = [installed("rsync"), "-r", "--delete", "--filter=merge rules", "from/", "to"]
    subprocess.run(words, cwd=tmp_path, check=True)

    assert {name for name in names if (tmp_path / "to" / name).read_text() == "to"} == hidden
    assert not (tmp_path / "to/d/gone").exists()


def test_inputs_and_results_with_their_own_extensions_need_few_rules():
    def changes(extension):
        return [Change(b">f", b"%d%s" % (number, extension), b"", b"") for number in range(1000)]

    assert filter_rules(Spared(changes(b".out"), changes(b".in"), []), b"\n") == b"H *.in\nP *.in\n"


@pytest.mark.parametrize(("mode", "is_given"), [(0o440, True), (0o400, False)])
def test_the_acl_of_an_original_is_read_only_if_its_copy_lacks_a_right(
    tmp_path, monkeypatch, mode, is_given
):
    copy, original, asked = tmp_path / "copy", tmp_path / "original", []
    for path, its_mode in ((copy, mode), (original, 0o660)):
        path.touch()
        path.chmod(its_mode)
    monkeypatch.setattr(attributes, "read_acl", asked.append)
    change = Change(b".f...p.....", b"name", bytes(copy), bytes(original))

    assert stand_ins._has_given_rights(change, copy.stat(), original.stat()) == is_given
    assert asked == ([] if is_given else [bytes(original)])
