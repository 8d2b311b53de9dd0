"""Each job has its own tree for `--data` and `--extract`, whatever its daemon."""

import os
import subprocess

import pytest

from tests.support.run.jobs import LARGE, SWARMCACHE, node, run, saved_below, socket
from tests.support.trees import write

__all__ = ["node", "socket"]  # fixtures

pytestmark = pytest.mark.slow


def test_another_job_of_a_permanent_daemon_changes_nothing_in_the_tree(node, tmp_path):
    write(tmp_path / "d", {"edited": "e", "removed": "r", "updated": "old", "large": LARGE})
    subprocess.run(["tar", "cf", "d.tar", "-C", "d", "."], cwd=tmp_path, check=True)
    options = "--data=D=d --extract=A=d.tar --writable=edited --"
    other = "for d in $D $A; do echo + >>$d/edited; rm -f $d/removed $d/large; touch $d/new; done"
    task = f"""printf newer >d/updated; {SWARMCACHE} run {options} sh -ec '{other}' >&2
        for d in $D $A; do ls $d | xargs; cat $d/edited $d/updated; wc -c <$d/large; done"""

    done = run(tmp_path, *options.split(), "sh", "-ec", task, socket=node.socket)

    assert done.stdout == 2 * f"edited large removed updated\neold{len(LARGE)}\n", done.stderr
    changes = {"edited": "e+\n", "new": ""}
    expected = {f"{top}/{name}": text for top in "DA" for name, text in changes.items()}
    assert saved_below(tmp_path) == expected


def test_a_tree_goes_with_its_job_and_leaves_the_shared_copies_as_they_were(node, tmp_path):
    write(tmp_path / "d", {"sub/small": "s", "large": LARGE})
    subprocess.run(["tar", "cf", "d.tar", "-C", "d", "."], cwd=tmp_path, check=True)
    words = ["--data=D=d", "--extract=A=d.tar", "sh", "-c", "realpath $D $A"]

    first, second = (run(tmp_path, *words, socket=node.socket) for _ in range(2))

    assert first.stdout == second.stdout  # the archive is not unpacked again
    assert not any(map(os.path.lexists, first.stdout.split()))
    assert "quarantined" not in node.said() and saved_below(tmp_path) == {}


def test_the_jobs_own_get_brings_new_originals_and_keeps_its_changes(socket, tmp_path):
    names = ["replaced", "in_place", "removed", "updated", "gone"]
    write(tmp_path / "d", dict.fromkeys(names, "old ") | {"large": LARGE})
    task = """cd $D; sed -i s/old/mine/ replaced; rm -f removed
        echo mine | tee in_place large >added
        cd - >&2; echo newer | tee d/updated >d/new; rm d/gone
        test -f $(swarmcache get --strict d)/removed; test ! -e $D/removed; rm d/removed
        test $(swarmcache get --strict d) -ef $D; cd $D; grep . *"""
    options = ["--data=D=d", "--writable=in_place", "--writable=large", "--"]

    done = run(tmp_path, *options, "sh", "-ec", task, socket=socket)

    mine = ["added", "in_place", "large", "replaced"]
    expected = [*(f"{name}:mine" for name in mine), "new:newer", "updated:newer"]
    assert done.stdout.split() == sorted(expected), done.stderr
    assert sorted(saved_below(tmp_path)) == [f"D/{name}" for name in mine]


def test_get_prints_the_shared_copy_if_an_edit_hides_a_newer_original(socket, tmp_path):
    write(tmp_path, {"d/a": "old"})
    task = "sed -i s/old/mine/ $D/a; printf newer >d/a; cat $(swarmcache get --strict d)/a $D/a"

    done = run(tmp_path, "--data=D=d", "sh", "-ec", task, socket=socket)

    assert (done.stdout, saved_below(tmp_path)) == ("newermine", {"D/a": "mine"}), done.stderr


def test_a_rebuilt_index_stays_with_the_edited_copy(socket, tmp_path):
    write(tmp_path / "d", {"ref.fa": "a", "ref.fa.fai": "old", "ref.dict": "dict"})
    task = "sed -i s/a/b/ $F; printf new >$F.fai; test -L ${F%.fa}.dict"

    done = run(tmp_path, "--data=F=d/ref.fa", "sh", "-ec", task, socket=socket)

    assert done.returncode == 0, done.stderr
    assert saved_below(tmp_path) == {"F/ref.fa": "b", "F/ref.fa.fai": "new"}
    assert (tmp_path / "d/ref.fa.fai").read_text() == "old"


def test_an_index_that_does_not_fit_stays_a_link(tmp_path):
    write(tmp_path / "d", {"s": "s", "s.small": "i", "s.large": 10 * LARGE})
    task = "cd $(dirname $F); find . -type l"

    done = run(tmp_path, "--data=F=d/s", "sh", "-ec", task, SWARMCACHE_CACHE__MAX_USAGE="16MiB")

    assert (done.returncode, done.stdout) == (0, "./s.large\n"), done.stderr


def test_a_tree_has_the_modes_and_times_of_the_originals_and_no_hidden_parent(socket, tmp_path):
    write(tmp_path, {"d/sub/a": "a", "f/one": "1"})
    for name, mode in {"d": 0o2750, "d/sub": 0o711, "d/sub/a": 0o440, "f": 0o751}.items():
        (tmp_path / name).chmod(mode)
        os.utime(tmp_path / name, (0, 1000))
    task = """stat -c '%a %Y' $D $D/sub $D/sub/a; stat -Lc %a $(dirname $F)
        find $(realpath $D) -name a -not -path '*/.*' | wc -l"""

    done = run(tmp_path, "--data=D=d", "--data=F=f/one", "sh", "-ec", task, socket=socket)

    assert done.stdout.splitlines() == ["2750 1000", "711 1000", "440 1000", "751", "1"]


def test_a_large_file_behind_a_link_is_the_jobs_own_and_follows_its_get(node, tmp_path):
    write(tmp_path, {"d/a": "a", "store/blob": LARGE})
    (tmp_path / "d/link").symlink_to("../store/blob")
    task = f"""test -L $D/link; printf + >>store/blob; env -i SWARMCACHE_SOCKET={node.socket} \\
        {SWARMCACHE} get --strict d >&2; wc -c <$D/link; wc -c <$(swarmcache get --strict d)/link"""

    done = run(tmp_path, "--data=D=d", "sh", "-ec", task, socket=node.socket)

    assert done.stdout.split() == [str(len(LARGE)), str(len(LARGE) + 1)], done.stderr
    assert saved_below(tmp_path) == {}


def test_without_room_for_real_copies_a_small_shared_input_is_read_only(tmp_path):
    write(tmp_path, {"d/large": 4 * LARGE})
    words = ["--share=s", "--interface=lo", "--data=D=d", "stat", "-c%a", "{D}/large"]

    done = run(tmp_path, *words, HOME=str(tmp_path), SWARMCACHE_CACHE__MAX_USAGE="20MiB")

    assert done.returncode == 0 and not int(done.stdout, 8) & 0o222, done.stderr
    assert "--data D: its files are read-only" in done.stderr


def test_of_a_renamed_directory_only_the_changes_are_saved(socket, tmp_path):
    write(tmp_path / "d", {"old/kept": "k", "old/deep/large": LARGE, "old/edited": "old"})
    task = "cd $D; mv old new; sed -i s/old/mine/ new/edited; echo >new/added"

    done = run(tmp_path, "--data=D=d", "sh", "-ec", task, socket=socket)

    assert sorted(saved_below(tmp_path)) == ["D/new/added", "D/new/edited"], done.stderr
