"""The words that rsync gets. Here a link's name says who owns it, in place of a user namespace."""

import os
import shlex

import pytest

from swarmcache.run.copying import rsync_words
from swarmcache.run.copying.arguments import Syntax, parse
from tests.support.tools import installed

NOBODY = 65533


@pytest.fixture
def top(tmp_path, monkeypatch):
    top = tmp_path.resolve()
    (top / "real/d").mkdir(parents=True)
    (top / "real/file").touch()
    links = {"root": "real", "root-absolute": top / "real", "root-file": "real/file"}
    links |= {"root-dangling": "none", "real/root-up": "../root/d", "root-loop": "root-loop"}
    links |= {"own": "root/d", "own-plain": "real", "stranger": "root", "real/stranger": "d"}
    links |= {"root-dotted": "./real/."}
    for name, target in links.items():
        (top / name).symlink_to(target)

    def name_of(fd):
        return os.path.basename(os.readlink(f"/proc/self/fd/{fd}"))

    def seen_inside(fd, fstat=os.fstat):
        status = fstat(fd)
        is_hidden = name_of(fd).startswith(("root", "stranger"))
        return os.stat_result((*status[:4], NOBODY, *status[5:])) if is_hidden else status

    monkeypatch.setattr(os, "fstat", seen_inside)
    monkeypatch.setattr(rsync_words, "belongs_to_root", lambda fd: name_of(fd).startswith("root"))
    monkeypatch.chdir(top)
    return top


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("root", "@/real"),
        ("root/", "@/real/"),
        ("@/root/new/./x//", "@/real/new/./x//"),
        ("root-dotted/d/./x", "@/real/d/./x"),  # for -R, only the user's "/./" may count
        ("root-absolute/d", "@/real/d"),
        ("real/root-up/..", "@/real/d/.."),
        ("new/../root", "@/real"),
        ("own/x", "@/real/d/x"),
        ("own-plain/d", "own-plain/d"),
        ("root-dangling/", "root-dangling/"),
        ("root-loop", "root-loop"),
        ("stranger/d", None),
        ("root/stranger", None),
    ],
)
def test_only_the_links_of_root_change_a_path(top, path, expected):
    found = rsync_words.resolved(path.replace("@", str(top)))

    assert found == (expected and expected.replace("@", str(top)))


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ("root/d/ -a root/ -v", "root/d/ -a @/real/ -v"),
        ("a root-file", "a root-file"),
        ("root/", "root/"),
        ("a stranger/", "a stranger/"),
        ("-avTroot/d a real/../", "-avT@/real/d a real/../"),
        (
            "--link-dest root-up --partial-dir root-up a real",
            "--link-dest @/real/d --partial-dir root-up a real",
        ),
        ("-f'. root-file' --exclude root a b", "-f'. @/real/file' --exclude root a b"),
        ("--log-file=root/l -T @/root a h:root", "--log-file=@/real/l -T @/root a h:root"),
        ("h:root root", "h:root @/real"),
        ("-F root/ root/d root h:root/ root/x", "-F @/real/ @/real/d root h:root/ @/real/x"),
        ("-f':- .gitignore' root/. h:", "-f':- .gitignore' @/real/. h:"),
        ("-f'-/ @/root/d' root/ root/x", "-f'-/ @/root/d' root/ @/real/x"),
        ("-CR root/./d root/x", "-CR @/real/./d @/real/x"),
        ("-CR root/./d/root/ x", "-CR @/real/./d/root/ x"),
        ("-C --files-from=- root root/x", "-C --files-from=- @/real @/real/x"),
        ("-C stranger/ root/x", "-C stranger/ @/real/x"),
        ("-CR root/d a root/x", "-CR root/d a root/x"),
        ("-CL root root/x", "-CL root root/x"),
        ("-CL root-file root/x", "-CL root-file @/real/x"),
        ("--server . root", "--server . root"),
    ],
)
def test_the_words_keep_their_places(top, call, expected):
    words = shlex.split(call.replace("@", str(top)))

    rsync_words.resolve_links(parse(words, Syntax(rsync_words._WITH_VALUE)))

    assert words == shlex.split(expected.replace("@", str(top)))


def test_a_link_that_rsync_knows_as_roots_stays(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: NOBODY)
    monkeypatch.setattr(os, "fstat", lambda _: os.stat_result([0] * 10))

    assert rsync_words.resolved("/proc/self/fd") == "/proc/self/fd"


def test_rsync_tells_which_options_take_a_value():
    words = ["--delete", "a", "--time-limit", "5", "b", "--bwlimit", "9", "--stats"]

    arguments = rsync_words.read(installed("rsync"), words, os.environ)

    assert arguments.operands == ["a", "b"]
    assert arguments.words_with("--no-group") == [*words, "--no-group"]
