"""get for bundles, with real daemons and the real command line."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from swarmcache.engine.client import route
from swarmcache.engine.client.answers import Answer, DirectoryAnswer
from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.request import Request, get_files
from swarmcache.engine.client.route import get_answers
from swarmcache.engine.commands.get.main import prepare_get
from swarmcache.engine.wire.local import Ls, Pin
from swarmcache.inputs.all_or_nothing import Rollback
from swarmcache.inputs.bundle_get import REPORTED_MAX, BundleAnswer
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.local_daemons import COMMAND, LocalDaemons, LocalNode

pytestmark = pytest.mark.slow

SIZE_BYTES = 100_000
LARGE_BYTES = 2 << 20  # not packed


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
        with BaseClient(os.fsencode(self.node.socket)) as client:
            request = Request(client.connections, [os.fsencode(bundle)])
            [answer] = get_answers(request.replace(bundle=None, all_or_nothing=all_or_nothing))
        assert isinstance(answer, BundleAnswer)
        return answer

    def copy_of(self, source: Path) -> Path:
        [user] = [path for path in self.node.cache_dir.iterdir() if path.name != ".swarmcache"]
        return Path(f"{user}{source}")

    def cached(self) -> set[str]:
        with BaseClient(os.fsencode(self.node.socket)) as client:
            return {os.path.basename(file.path).decode() for file in ask(client.connections, Ls())}

    def pin(self, source: Path) -> Path:
        """Keep the copy even if the source changes."""
        with BaseClient(os.fsencode(self.node.socket)) as client:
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


@pytest.mark.smoke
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


@pytest.mark.smoke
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

    monkeypatch.setattr(route, "get_files", get_and_lose)
    [path], said = sources.get(sources.bundle("x.bundle", a, b))
    assert lines_of(path) == [a, sources.copy_of(b)]
    assert f"'{a}': its copy was evicted" in said
    c = sources.put("c")
    assert not sources.answer(sources.bundle("y.bundle", *c, b), all_or_nothing=True).cached


# --- all or nothing ------------------------------------------------------------------------------


@pytest.mark.smoke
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


def fail(sources: Sources, *members: str | Path) -> None:
    """Request a bundle with these members, and a last one that cannot be cached."""
    before, blocked = sources.put("first of all", "in the way/file")
    sources.get(before)
    sources.copy_of(blocked.parent).write_bytes(b"the user's own, where a directory should be")
    bundle = sources.bundle("x.bundle", *members, blocked)
    answer = sources.answer(bundle, all_or_nothing=True)
    assert answer.path == str(bundle)
    assert all(member.cached for member in answer.members[:-1])


def names_in(sources: Sources, name: str) -> set[str]:
    copy = sources.copy_of(sources.directory / name)
    return {str(path.relative_to(copy)) for path in copy.rglob("*")}


def put_large(sources: Sources, name: str) -> Path:
    [path] = sources.put(name)
    path.write_bytes(os.urandom(LARGE_BYTES))
    return path


def test_a_listed_directory_is_cached_as_a_whole(sources: Sources) -> None:
    sources.put("D/a", "D/b")
    [member] = sources.answer(sources.bundle("x.bundle", "D"), all_or_nothing=True).members
    assert isinstance(member, DirectoryAnswer) and member.file_count == 2


def test_a_rollback_removes_a_new_directory_but_not_older_targets_of_its_links(
    sources: Sources,
) -> None:
    sources.put("D/small", "D/below/small")
    old, new, _ = (put_large(sources, name) for name in ("old blob", "new blob", "D/large"))
    (sources.directory / "D/empty").mkdir()
    for name, target in {"1": old, "2": new, "3": "small", "4": "nowhere"}.items():
        (sources.directory / "D" / name).symlink_to(target)
    (sources.directory / "alias").symlink_to(sources.put("target")[0])
    sources.get(old)

    fail(sources, "D", "alias")

    assert names_in(sources, "") == {"first of all", "in the way", "old blob"}
    assert b"not cached" in sources.node.run("ls", sources.directory / "D").stderr


def test_a_rollback_keeps_what_was_in_a_new_directory(sources: Sources) -> None:
    single, inner, *_ = sources.put("D/part/single", "D/cached/a", "D/part/new", "D/new/file")
    sources.get(single, inner.parent)
    sources.copy_of(single).with_name("result").write_text("by a job")
    sources.copy_of(single).with_name("link").symlink_to("result")
    sources.put("D/cached/needed by the new a", "D/cached/a")

    fail(sources, "D")

    assert names_in(sources, "D") == {
        *("part", "part/single", "part/result", "part/link"),
        *("cached", "cached/a", "cached/needed by the new a"),
    }


@pytest.mark.parametrize("cached", ["D", "D/below", "D/below/old"])
def test_a_rollback_keeps_what_it_has_only_updated(sources: Sources, cached: str) -> None:
    sources.put("D/below/old")
    sources.get(sources.directory / cached)
    old, _ = sources.put("D/below/old", "D/below/new")

    fail(sources, "D/below", old)

    assert names_in(sources, "D/below") == ({"old"} if "old" in cached else {"old", "new"})
    assert sources.copy_of(old).read_bytes() == old.read_bytes()


@pytest.mark.parametrize("use", ["writes", "reads", "holds"])
def test_a_rollback_keeps_a_new_directory_that_another_job_uses(
    sources: Sources, monkeypatch: pytest.MonkeyPatch, use: str
) -> None:
    file, _ = sources.put("D/a", "D/b")
    roll_back = Rollback.run

    def use_and_roll_back(*arguments: Any) -> None:
        copy = sources.copy_of(file)
        with BaseClient(os.fsencode(sources.node.socket)) as client, ExitStack() as stack:
            if use == "writes":
                copy.with_name("result").write_text("by a job")
            elif use == "reads":
                stack.enter_context(copy.open())
            else:
                client.hold(file.parent, strict=True)
            roll_back(*arguments)

    monkeypatch.setattr(Rollback, "run", use_and_roll_back)
    fail(sources, "D")

    assert names_in(sources, "D") == {"a", "b", *(["result"] if use == "writes" else [])}


def test_a_rollback_keeps_what_a_later_argument_returns(sources: Sources) -> None:
    before, file, failing = sources.put("before", "D/file", "in the way/file")
    sources.get(before)
    sources.copy_of(failing.parent).write_bytes(b"the user's own, where a directory should be")

    [_, copy], _ = sources.get(sources.bundle("x.bundle", "D", failing), file, all_or_nothing=True)

    assert copy.read_bytes() == file.read_bytes()


def test_a_bundle_may_list_copies(sources: Sources) -> None:
    copies, _ = sources.get(*sources.put("a"), sources.put("D/b")[0].parent)
    [listed], _ = sources.get(sources.bundle("x.bundle", *copies), strict=True)
    assert listed.is_relative_to(sources.node.cache_dir) and lines_of(listed) == copies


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
