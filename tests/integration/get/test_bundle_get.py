"""get for bundles, with real daemons and the real command line."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from swarmcache.client import mirror, route
from swarmcache.client.answers import Answer
from swarmcache.client.bundle_get import REPORTED_MAX, BundleAnswer
from swarmcache.client.connection.cache_client import ask
from swarmcache.client.daemon_client import Client
from swarmcache.client.request import Request, get_files
from swarmcache.client.route import get_answers
from swarmcache.commands.get.main import prepare_get
from swarmcache.protocol.local import Ls, Pin
from swarmcache.storage.space import UNCOUNTED_MAX_BYTES
from tests.support.local_daemons import COMMAND, LocalDaemons, LocalNode

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

SIZE_BYTES = 100_000


class Sources:
    """Files, bundles that list them, and a node that caches them."""

    def __init__(
        self, directory: Path, node: LocalNode, printed: pytest.CaptureFixture[bytes]
    ) -> None:
        self.directory = directory
        self.node = node
        self._printed = printed
        directory.mkdir()

    def put(self, *names: str) -> list[Path]:
        for name in names:
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_bytes(os.urandom(SIZE_BYTES))
        return [self.directory / name for name in names]

    def bundle(self, name: str, *lines: str | Path) -> Path:
        path = self.directory / name
        path.write_bytes(b"\n".join(os.fsencode(line) for line in lines))
        return path

    def get(
        self,
        *files: Path,
        code: int = 0,
        strict: bool = False,
        bundle: bool | None = None,
        all_or_nothing: bool = False,
    ) -> tuple[list[Path], str]:
        """Run the command in this process and return its output."""
        found = prepare_get(
            list(map(str, files)),
            socket=self.node.socket,
            strict=strict,
            bundle=bundle,
            all_or_nothing=all_or_nothing,
        )()
        printed = self._printed.readouterr()
        assert found == code, printed.err
        return [Path(os.fsdecode(line)) for line in printed.out.splitlines()], printed.err.decode()

    def answer(self, bundle: Path, *, all_or_nothing: bool = False) -> BundleAnswer:
        """Return the result that the command receives."""
        with Client(os.fsencode(self.node.socket)) as client:
            request = Request(client.connections, [os.fsencode(bundle)])
            [answer] = get_answers(request.replace(bundle=None, all_or_nothing=all_or_nothing))
        assert isinstance(answer, BundleAnswer)
        return answer

    def copy_of(self, source: Path) -> Path:
        [user] = [path for path in self.node.cache_dir.iterdir() if path.name != ".swarmcache"]
        return Path(f"{user}{source}")

    def cached(self) -> set[str]:
        with Client(os.fsencode(self.node.socket)) as client:
            return {os.path.basename(file.path).decode() for file in ask(client.connections, Ls())}

    def pin(self, source: Path) -> Path:
        """Keep the copy even if the source changes."""
        with Client(os.fsencode(self.node.socket)) as client:
            assert list(ask(client.connections, Pin([os.fsencode(source)])))
        return source

    def results(self) -> list[Path]:
        return list(self.node.cache_dir.glob("*/.swarmcache-bundles/*"))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    with LocalDaemons(tmp_path_factory.mktemp("bundles")) as local:
        local.start_tracker()
        yield local.start_daemon()


@pytest.fixture
def sources(tmp_path: Path, node: LocalNode, capsysbinary: pytest.CaptureFixture[bytes]) -> Sources:
    return Sources(tmp_path / "sources", node, capsysbinary)


def lines_of(path: str | Path) -> list[Path]:
    return [Path(line) for line in Path(path).read_text().removesuffix("\n").split("\n")]


def test_the_result_has_a_line_for_each_line_in_the_same_order(sources: Sources) -> None:
    a, b, tree = sources.put("a", "b", "tree/c")
    bundle = sources.bundle("train.tsv.bundle", "a", b, "", "tree", "./a")

    [path], said = sources.get(bundle)

    assert said == ""
    assert path.name.startswith("train.tsv.") and path.suffix == ".bundle"
    copies = [sources.copy_of(each) for each in (a, b, tree.parent, a)]
    assert lines_of(path) == [*copies[:2], Path(), *copies[2:]]
    assert all(each.is_relative_to(sources.node.cache_dir) and each.exists() for each in copies)
    assert copies[0].read_bytes() == a.read_bytes()
    with open(path, "rb") as file:
        assert file.read().count(b"\n") == 5, "every line has its end"
    before = sources.results()
    assert sources.get(bundle, strict=True) == ([path], "") and sources.results() == before


def test_a_bundle_from_another_editor_keeps_its_comments_and_blank_lines(sources: Sources) -> None:
    a, b = sources.put("a", "b c")
    bundle = sources.directory / "X.BUNDLE"
    bundle.write_text(f'# training set\r\n  {a} \n \r\n"b c"', encoding="utf-16")

    [path], said = sources.get(bundle, strict=True)

    lines = ["# training set", str(sources.copy_of(a)), " ", str(sources.copy_of(b))]
    assert (path.read_text().splitlines(), said) == (lines, "")


def test_an_uncachable_member_keeps_its_original_path(sources: Sources) -> None:
    [a] = sources.put("a")
    bundle = sources.bundle("x.lst", "missing", a, "/dev/null")

    [path], said = sources.get(bundle, bundle=True)

    assert path.suffix == ".lst"
    missing = sources.directory / "missing"
    assert lines_of(path) == [missing, sources.copy_of(a), Path("/dev/null")]
    assert said.splitlines() == [
        f"swarmcache: cannot cache bundle content: '{missing}': No such file or directory",
        "swarmcache: cannot cache bundle content: '/dev/null': is neither a file nor a directory",
    ]
    assert sources.get(bundle, bundle=True, strict=True, code=3)[0] == [path]


def test_a_bundle_without_cachable_members_is_returned_itself(sources: Sources) -> None:
    names = [f"missing {number}" for number in range(REPORTED_MAX + 2)]
    bundle = sources.bundle("x.bundle", *names)
    [path], said = sources.get(bundle)
    assert path == bundle
    assert len(said.splitlines()) == REPORTED_MAX + 2
    assert f"and 2 more files of '{bundle}'" in said
    assert said.endswith("none of its files is cached; using the original list\n")

    empty = sources.bundle("empty.bundle")
    [path], said = sources.get(empty)
    assert path == empty and "it lists no files" in said
    assert sources.get(sources.directory / "no.bundle", code=1)[0] == []


def test_bundles_files_and_directories_in_one_call(sources: Sources) -> None:
    a, b, c = sources.put("a", "b", "tree/c")
    first, second = sources.bundle("1.bundle", "a", "b"), sources.bundle("2.bundle", "b", c)
    paths, _ = sources.get(a, first, c.parent, second, b)
    assert paths[::2] == [sources.copy_of(a), sources.copy_of(c.parent), sources.copy_of(b)]
    assert lines_of(paths[1]) == [sources.copy_of(a), sources.copy_of(b)]
    assert lines_of(paths[3]) == [sources.copy_of(b), sources.copy_of(c)]


def test_a_link_to_a_name_with_a_newline_keeps_its_line(sources: Sources) -> None:
    a, _ = sources.put("a", "two\nlines/file")
    (sources.directory / "link").symlink_to("two\nlines")
    link = sources.directory / "link/file"
    bundle = sources.bundle("x.bundle", link, a)

    [path], said = sources.get(bundle)
    assert lines_of(path) == [link, sources.copy_of(a)]
    assert f"'{link}': it resolves to a name with a newline" in said
    assert sources.get(bundle, all_or_nothing=True)[0] == [bundle]


def test_a_list_may_be_cached_as_a_file(sources: Sources) -> None:
    [a] = sources.put("a")
    bundle = sources.bundle("x.bundle", a)
    nested = sources.bundle("nested.bundle", bundle, a)
    [path], _ = sources.get(bundle, bundle=False)
    assert path == sources.copy_of(bundle) and path.read_bytes() == bundle.read_bytes()
    [of_nested], _ = sources.get(nested)
    assert lines_of(of_nested) == [path, sources.copy_of(a)], "no list within a list"
    binary = sources.directory / "repository.bundle"
    binary.write_bytes(b"# v2 git bundle\n\0\n")
    assert sources.get(binary) == ([sources.copy_of(binary)], "")
    [path], said = sources.get(binary, bundle=True)
    assert path == binary and "no list of paths" in said


def test_without_a_daemon_the_bundle_itself_is_returned(sources: Sources, tmp_path: Path) -> None:
    bundle = sources.bundle("x.lst", *sources.put("a", "b"))
    for options in (["--bundle"], ["--bundle", "--all-or-nothing"]):
        done = sources.node.run("get", "--socket", tmp_path / "no-daemon", *options, bundle)
        assert (done.returncode, done.stdout) == (0, os.fsencode(bundle) + b"\n")
        assert b"no daemon answers" in done.stderr and b"using the original list" in done.stderr


def test_if_the_list_cannot_be_written_the_bundle_is_returned(sources: Sources) -> None:
    bundle = sources.bundle("x.bundle", *sources.put("a"))
    answer = sources.answer(bundle)
    results = Path(answer.path).parent
    moved = results.with_name("moved")
    results.rename(moved)
    results.write_bytes(b"a file of the user's own")
    try:
        answer = sources.answer(bundle)
    finally:
        results.unlink()
        moved.rename(results)
    assert answer.path == str(bundle) and answer.usable and not answer.cached
    assert "cannot be written" in answer.reason


def test_a_copy_evicted_by_a_later_member_is_not_listed(
    sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    [a, b] = sources.put("a", "b")

    def get_and_lose(*arguments: Any, **options) -> Iterator[Answer]:
        for number, answer in enumerate(get_files(*arguments, **options)):
            if number == 0:
                os.unlink(answer.path)
            yield answer

    for module in (route, mirror):
        monkeypatch.setattr(module, "get_files", get_and_lose)
    [path], said = sources.get(sources.bundle("x.bundle", a, b))
    assert lines_of(path) == [a, sources.copy_of(b)]
    assert f"'{a}': its copy was evicted" in said
    c = sources.put("c")
    assert not sources.answer(sources.bundle("y.bundle", *c, b), all_or_nothing=True).cached


# --- all or nothing ------------------------------------------------------------------------------


def test_all_or_nothing_gives_all(sources: Sources) -> None:
    a, b, _ = sources.put("a", "b", "c")
    answer = sources.answer(sources.bundle("x.bundle", a, b, a), all_or_nothing=True)
    assert answer.cached and not answer.complaints()
    assert lines_of(answer.path) == [sources.copy_of(each) for each in (a, b, a)]


def test_with_a_member_missing_nothing_is_copied(sources: Sources) -> None:
    before = sources.cached()
    bundle = sources.bundle("x.bundle", *sources.put("first", "second"), "missing")
    [path], said = sources.get(bundle, all_or_nothing=True)
    assert path == bundle
    assert "missing' in it: No such file" in said and "using the original list" in said
    assert sources.cached() == before
    assert sources.get(bundle, all_or_nothing=True, strict=True, code=3)[0] == [bundle]
    done = sources.node.run("get", "--all-or-nothing", "--timeout=5", bundle)
    assert done.returncode == 2 and b"--all-or-nothing" in done.stderr


def test_a_failed_member_rolls_back_the_earlier_ones(sources: Sources) -> None:
    """A blocked path is only detected after the download. That copy has no path for the user, and
    is left to eviction."""
    old, *new = sources.put("of before", "new 1", "new 2", "in the way/file")
    assert sources.node.get(old)
    place = sources.copy_of(new[-1])
    place.parent.parent.mkdir(parents=True, exist_ok=True)
    place.parent.write_bytes(b"a file of the user's own, where a directory should be")

    answer = sources.answer(sources.bundle("x.bundle", old, *new), all_or_nothing=True)

    assert not answer.cached and answer.path.endswith("/x.bundle")
    assert "not all of its files can be cached" in answer.complaints()[-1]
    assert sources.cached() & {"of before", "new 1", "new 2"} == {"of before"}
    assert sources.copy_of(old).read_bytes() == old.read_bytes()


def test_a_rollback_keeps_the_files_of_an_earlier_bundle(sources: Sources) -> None:
    """Both bundles request the shared file before it is cached."""
    before, shared, own, failing = sources.put("before", "shared", "own", "in the way/file")
    sources.get(before)
    sources.copy_of(failing.parent).write_bytes(b"the user's own, where a directory should be")
    bundles = [sources.bundle("1.bundle", shared, own), sources.bundle("2.bundle", shared, failing)]

    [copies, original], _ = sources.get(*bundles, all_or_nothing=True)

    assert original == bundles[1]
    assert [Path(line).name for line in copies.read_text().split()] == ["shared", "own"]
    assert all(Path(line).exists() for line in copies.read_text().splitlines())


def test_a_rollback_keeps_previously_cached_files_of_a_directory(
    sources: Sources,
) -> None:
    """Also if the directory's files are cached but its copy cannot be completed."""
    old, new, older, newer, _ = sources.put("D/old", "D/new", "E/older", "E/newer", "E/deleted")
    sources.get(old, older.parent)
    copies = {old: sources.copy_of(old), older: sources.copy_of(older)}
    newer.write_bytes(b"changed")
    sources.pin(older.parent / "deleted").unlink()

    bundle = sources.bundle("x.bundle", "D", "E")
    answer = sources.answer(bundle, all_or_nothing=True)

    assert answer.path == str(bundle) and "is in its copy only" in answer.complaints()[0]
    assert all(copy.read_bytes() == source.read_bytes() for source, copy in copies.items())
    assert not sources.copy_of(new).exists()
    assert not sources.copy_of(newer).exists()


@pytest.mark.parametrize("mirrored", [True, False])
def test_a_rollback_removes_only_new_links_and_directories(
    sources: Sources, mirrored: bool
) -> None:
    """Both when a later file fails and when the directory's own copy cannot be completed."""
    [elsewhere, *_] = sources.put("elsewhere", "old/file", "new/file", "in the way/file")
    for name in ("old", "new"):
        (sources.directory / name / "empty" / "below").mkdir(parents=True)
        (sources.directory / name / "link").symlink_to("file")
    (sources.directory / "links" / "sub").mkdir(parents=True)
    (sources.directory / "links" / "sub" / "link").symlink_to(elsewhere)
    if not mirrored:
        [deleted] = sources.put("new/deleted")
        sources.get(deleted)
        sources.pin(deleted).unlink()
    sources.get(sources.directory / "old")
    place = sources.copy_of(sources.directory / "in the way")
    place.write_bytes(b"a file of the user's own, where a directory should be")
    before = {*sources.copy_of(sources.directory).rglob("*")}

    bundle = sources.bundle("x.bundle", "old", "new", "links", "in the way/file")
    answer = sources.answer(bundle, all_or_nothing=True)

    assert answer.path == str(bundle)
    assert {*sources.copy_of(sources.directory).rglob("*")} == before
    assert {"old/link", "old/empty/below"} <= {
        str(each.relative_to(sources.copy_of(sources.directory))) for each in before
    }


def start_with_space(local: LocalDaemons, room_bytes: int) -> LocalNode:
    """Start a daemon with this much space for copies, besides its own overhead."""
    max_usage = UNCOUNTED_MAX_BYTES + room_bytes
    return local.start_daemon(settings=f"[cache]\nmax_usage = {max_usage}\nmin_free = 0\n")


def test_nothing_is_copied_if_only_some_members_fit(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node = start_with_space(local, 7 << 19)
        sources = Sources(tmp_path / "sources", node, capsysbinary)
        for name in ("1", "2", "3", "4"):
            (sources.directory / name).write_bytes(bytes([int(name)]) * (1 << 20))
        bundle = sources.bundle("x.bundle", "1", "2", "3", "4")

        answer = sources.answer(bundle, all_or_nothing=True)
        assert answer.path == str(bundle) and "but at most" in answer.reason
        assert sources.cached() == set()
        three = sources.answer(sources.bundle("y.bundle", "1", "2", "3"), all_or_nothing=True)
        assert three.cached and sources.cached() == {"1", "2", "3"}
        answer = sources.answer(bundle, all_or_nothing=True)
        assert not answer.cached and sources.cached() == {"1", "2", "3"}
        partly = sources.answer(bundle)
        assert [each.cached for each in partly.members] == [True, True, True, False]
        assert lines_of(partly.path)[3] == sources.directory / "4"
        assert not partly.cached and partly.usable


def test_a_bundle_in_the_current_directory(sources: Sources) -> None:
    bundle = sources.bundle("x.bundle", *sources.put("a"))
    done = subprocess.run(
        [*COMMAND, "get", f"--socket={sources.node.socket}", "x.bundle"],
        capture_output=True,
        check=True,
        cwd=sources.directory,
        env={},
    )
    assert lines_of(os.fsdecode(done.stdout).removesuffix("\n")) == [
        sources.copy_of(bundle.with_name("a"))
    ]
