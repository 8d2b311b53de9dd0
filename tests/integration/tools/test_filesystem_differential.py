"""``swarmcache://`` against ``file://``: the same results, types of errors and trees."""

import gzip
import io
import os
import pickle
import random
import shutil
from datetime import datetime
from pathlib import Path

import fsspec
import pytest

from swarmcache.tools.fsspec import SwarmcacheFileSystem
from tests.support.local_daemons import LocalDaemons

pytestmark = pytest.mark.slow

FILES = {"a": b"one\ntwo\nthree\n", "b": b"", "d/x": b"dx", "d/y.txt": b"dy", "d/e/z.txt": b"dez"}
# What differs between two trees with the same content.
INCIDENTAL = {"created", "mtime", "ino"}


@pytest.fixture(scope="module")
def socket(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("fsspec")) as local:
        local.start_tracker()
        yield str(local.start_daemon().socket)


@pytest.fixture(scope="module", params=["cached", "originals with a timeout"])
def fs(request, socket):
    if request.param == "cached":
        made = SwarmcacheFileSystem(socket, strict=True)
    else:
        made = SwarmcacheFileSystem(f"{socket}.none", timeout_s=600)
    yield made
    made.client.close()


def make_tree(root, files=FILES):
    shutil.rmtree(root, ignore_errors=True)
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    (root / "empty").mkdir()
    (root / "link").symlink_to("a")
    (root / "dangling").symlink_to("nowhere")


def tree_of(root):
    def entry(path):
        if path.is_symlink():
            return os.readlink(path).replace(str(root), "")
        return path.lstat().st_mode, path.is_dir() or path.read_bytes()

    return {str(path.relative_to(root)): entry(path) for path in root.rglob("*")}


def plain(value, root):
    if isinstance(value, dict):
        return {plain(k, root): plain(v, root) for k, v in value.items() if k not in INCIDENTAL}
    if isinstance(value, list | tuple):
        return [plain(each, root) for each in value]
    if isinstance(value, Exception | datetime):
        return type(value)
    return value.replace(str(root), "") if isinstance(value, str) else value


def outcome(function, fs, root):
    """Run ``function`` with relative paths."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(root)
        try:
            result = function(fs)
        except Exception as error:
            result = error
    return plain(result, root), tree_of(root)


def using(path, mode, function, **options):
    def run(fs):
        with fs.open(path, mode, **options) as file:
            return function(file)

    return run


def calling(name, *args, **options):
    def run(fs):
        result = getattr(fs, name)(*args, **options)
        return sorted(result) if name == "ls" else result

    return run


def unpickled(file):
    file.seek(4)
    with pickle.loads(pickle.dumps(file)) as other:
        return other.path, other.size, other.tell(), other.read()


def two_appenders(fs):
    with fs.open("a", "ab") as first, fs.open("a", "a") as second:
        for file, row in (first, b"1"), (second, "2"), (first, b"3"):
            file.write(row)
            file.flush()
        return Path("a").read_bytes()


def interrupted_append(file):
    file.write(b"row")
    raise KeyError


def transaction(fs, error=None):
    with fs.transaction:
        fs.pipe("a", b"new")
        fs.write_text("new", "text")
        seen = Path("a").read_bytes(), os.path.exists("new")
        if error:
            raise error
    return seen


def deferred(fs, ending):
    with fs.open("new", "wb", autocommit=False) as file:
        file.write(b"new")
    seen = os.path.exists("new")
    getattr(file, ending)()
    return seen


def compressed_twice(fs):
    for mode in "wt", "at":
        with fs.open("new.gz", mode, compression="infer", encoding="utf-8") as file:
            file.write(f"{mode} é\n")
    data = gzip.decompress(Path("new.gz").read_bytes())
    os.remove("new.gz")  # it holds the time
    return data


def into_memory(fs):
    fs.get_file("a", buffer := io.BytesIO())
    return buffer.getvalue()


def mapped(fs):
    mapper = fs.get_mapper("d")
    mapper["e/new"] = b"new"
    del mapper["x"]
    return dict(mapper), "x" in mapper, mapper.get("x")


ONE_PATH = [
    *("ls", "info", "exists", "lexists", "isfile", "isdir", "islink", "size", "du", "find", "glob"),
    *("created", "modified", "cat", "cat_file", "read_text", "head", "tail", "expand_path"),
    *("touch", "mkdir", "makedirs", "rmdir", "rm", "rm_file"),
]
PATHS = ["a", "d", "empty", "link", "dangling", "new", "a/below"]
CALLS = {
    **{f"{name} {path}": calling(name, path) for name in ONE_PATH for path in PATHS},
    **{
        f"open {path} {mode}": using(path, mode, lambda file: file.write(b"new"))
        for mode in ("wb", "ab", "xb", "r+b")
        for path in [*PATHS, "new/below"]
    },
    **{
        f"{name} {source} {target}": calling(name, source, target)
        for name in ("cp_file", "get_file", "put_file", "mv")
        for source, target in [("a", "new"), ("a", "b"), ("a", "a"), ("a", "d"), ("new", "b")]
    },
    **{
        f"{name} {source} {target}": calling(name, source, target, recursive=True)
        for name in ("copy", "get", "put")
        for source, target in [("d", "new"), ("d/", "empty"), ("d/*.txt", "empty"), ("no*", "d")]
    },
    **{
        f"cat_file {start} {end}": calling("cat_file", "a", start, end)
        for start, end in [(2, 5), (-3, None), (None, -3), (-5, -2), (-99, 99), (99, None)]
    },
    **{f"glob {each}": calling("glob", each) for each in ("*", "*/", "d/**", "**/*.txt", "[ab]")},
    **{f"cat {each}": calling("cat", each) for each in ("d/*.txt", "[ab]", "no*", ["a", "b"])},
    **{
        f"{name} of a {kind.__name__}": lambda fs, name=name, kind=kind: getattr(fs, name)(
            kind([Path("a"), "d/x"])
        )
        for name in ("cat", "expand_path")
        for kind in (list, tuple, set, dict.fromkeys, iter)
    },
    **{
        f"{name} of a {kind.__name__}": lambda fs, name=name, kind=kind: getattr(fs, name)(
            kind(["a", "d/x"]), "empty"
        )
        for name in ("get", "put", "copy")
        for kind in (tuple, set, iter)
    },
    **{
        f"{name} to a tuple": calling(name, ("a", "d/x"), ("new", "b"))
        for name in ("get", "put", "copy")
    },
    "sizes of an iterator": lambda fs: fs.sizes(iter(["a", "b"])),
    "cat_ranges with no path": calling("cat_ranges", ["a", None, Path("a")], 0, 2),
    "expand_path": calling("expand_path", ["d/*", "a"], recursive=True, maxdepth=2),
    "cat_ranges": calling("cat_ranges", ["a", "new"], [-3, 0], [None, 1]),
    "read_block": calling("read_block", "a", 2, 99),
    "read_block of lines": calling("read_block", "a", 1, 4, b"\n"),
    "touch without truncating": calling("touch", "a", truncate=False),
    "create": calling("pipe_file", "new", b"new", mode="create"),
    "create again": calling("pipe_file", "a", b"new", mode="create"),
    "rm a tree": calling("rm", ["d", "b"], recursive=True),
    "rm one level": calling("rm", "d", recursive=True, maxdepth=1),
    "rm two levels": calling("rm", "d", recursive=True, maxdepth=2),
    "mv a tree": calling("mv", "d", "empty"),
    "chmod": calling("chmod", "a", 0o600),
    "link": calling("link", "a", "new"),
    "symlink": calling("symlink", "a", "new"),
    "attributes": using("a", "rb", lambda f: (f.size, f.path, f.mode, f.seekable(), f.writable())),
    "lines": using("a", "r", list),
    "pickle": using("a", "rb", unpickled),
    "pickle a writer": using("b", "wb", pickle.dumps),
    "update": using("a", "r+b", lambda f: (f.size, f.read(2), f.write(b"!"), f.truncate(6))),
    "read back": using("a", "w+b", lambda f: (f.write(b"new"), f.seek(1), f.read())),
    "read and append": using("a", "a+b", lambda f: (f.write(b"!"), f.seek(9), f.read())),
    "text": using("new", "w", lambda f: f.write("é\n"), encoding="utf-16", newline="\r\n"),
    "a device": using(os.devnull, "wb", lambda file: file.write(b"new")),
    "an invalid mode": using("a", "rwb", repr),
    "two appenders": two_appenders,
    "an interrupted append": using("a", "ab", interrupted_append),
    "a transaction": transaction,
    "a failed transaction": lambda fs: transaction(fs, KeyError),
    "commit": lambda fs: deferred(fs, "commit"),
    "discard": lambda fs: deferred(fs, "discard"),
    "compression": compressed_twice,
    "into memory": into_memory,
    "a mapper": mapped,
}


def test_each_call_does_what_it_does_on_local_files(fs, tmp_path):
    def outcomes(fs, root):
        make_tree(root)
        found, fresh = {}, tree_of(root)
        for name, function in CALLS.items():
            found[name] = outcome(function, fs, root)
            if found[name][1] != fresh:
                make_tree(root)
        return found

    expected = outcomes(fsspec.filesystem("file"), tmp_path / "file")
    found = outcomes(fs, tmp_path / "ours")

    assert {
        name: (found[name], each) for name, each in expected.items() if found[name] != each
    } == {}


def opened_by_url(fs, name):
    urls = [fs.unstrip_protocol(name)]
    options = dict(zip(["socket_path"], fs.storage_args, strict=False), **fs.storage_options)
    with fsspec.open_files(urls, **options) as files:
        return [file.read() for file in files]


NAMED_CALLS = {
    "cat": lambda fs, name: fs.cat(f"{name}.pt"),
    "cat a list": lambda fs, name: fs.cat([f"{name}.pt", "a"]),
    "cat a tree": lambda fs, name: fs.cat(name, recursive=True),
    "cat below": lambda fs, name: fs.cat(f"{name}/*.pt"),
    "cat a missing file below": lambda fs, name: fs.cat(f"{name}/other"),
    "glob": lambda fs, name: (fs.glob(f"{name}.pt"), fs.glob(f"{name}/**")),
    "expand_path": lambda fs, name: fs.expand_path([f"{name}.pt", name], recursive=True),
    "open_files": lambda fs, name: opened_by_url(fs, f"{name}.pt"),
    "rm": lambda fs, name: fs.rm(f"{name}.pt"),
    "rm a tree": lambda fs, name: fs.rm(name, recursive=True),
    **{
        f"{call} {suffix} {target}": lambda fs, name, call=call, suffix=suffix, target=target: (
            getattr(fs, call)(name + suffix, target, recursive=True)
        )
        for call in ("copy", "get", "put", "mv")
        for suffix, target in [(".pt", "new"), ("", "empty")]
    },
}


@pytest.mark.parametrize("name", ["run[1]", "run*"])
def test_a_name_that_exists_is_no_pattern(socket, tmp_path, name):
    """The reference is ``file://`` with a plain name, since it expands some of these itself."""

    def outcomes(fs, name):
        files = {f"{name}.pt": b"own", f"{name}/{name}.pt": b"inner", "a": b"a"}
        others = {"run1.pt": b"other", "run1/other": b"other", f"{name}/run1.pt": b"beside"}
        found = {}
        for title, function in NAMED_CALLS.items():
            make_tree(tmp_path / "tree", files | others)
            result, tree = outcome(lambda fs, f=function: f(fs, name), fs, tmp_path / "tree")
            found[title] = repr((result, sorted(tree.items()))).replace(name, "NAME")
        return found

    fs = SwarmcacheFileSystem(f"{socket}.none")
    plain_name = "runX" if name > "run1" else "run0"  # in the same place in sorted lists

    assert outcomes(fs, name) == outcomes(fsspec.filesystem("file"), plain_name)


def test_a_file_that_is_opened_for_appending_knows_its_size(socket, tmp_path):
    """One of ``file://`` does not."""
    (tmp_path / "a").write_bytes(b"four")

    with SwarmcacheFileSystem(socket).open(tmp_path / "a", "a+b") as file:
        assert file.size == 4


@pytest.mark.parametrize("function", [calling("rm", "[a]"), calling("mv", "[a]", "new")])
def test_a_missing_name_with_brackets_removes_no_other_file(socket, tmp_path, function):
    make_tree(root := tmp_path / "tree")
    before = tree_of(root)

    assert outcome(function, SwarmcacheFileSystem(socket), root) == (FileNotFoundError, before)


@pytest.mark.parametrize(
    ("source", "target"),
    [("d/*", "new"), ("d/*.txt", "new"), ("d/**/*.txt", "empty"), (["a", "d/x"], "new")],
)
def test_mv_of_several_paths_equals_copy_and_rm(socket, tmp_path, source, target):
    def copy_and_rm(_):
        local = fsspec.filesystem("file", auto_mkdir=True)
        matches = local.expand_path(source)
        local.copy(source, target, recursive=True)
        local.rm(matches, recursive=True)

    make_tree(root := tmp_path / "tree")
    expected = outcome(copy_and_rm, None, root)
    make_tree(root)

    assert outcome(calling("mv", source, target), SwarmcacheFileSystem(socket), root) == expected


def random_call(rng):
    path, other = rng.choices(["a", "b", "new", "link", "d", "d/x", "d/[x]"], k=2)
    data = rng.randbytes(2)  # of one size, which a cache could mistake for the same version
    mode = rng.choice(["wb", "ab", "xb", "r+b"])
    return rng.choice(
        [
            (f"{mode} {path}", using(path, mode, lambda file: file.write(data))),
            (f"pipe {path}", calling("pipe", path, data)),
            (f"read {path}", calling("cat_file", path, -3)),
            (f"read {path}", calling("cat_file", path)),
            (f"touch {path}", calling("touch", path, rng.random() < 0.5)),
            (f"rm_file {path}", calling("rm_file", path)),
            (f"swap {path} {other}", lambda fs: fs.pipe({path: fs.cat_file(other), other: data})),
            (f"mv {path} {other}", lambda fs: fs.isfile(path) and fs.mv(path, other)),
        ]
    )


@pytest.mark.parametrize("seed", range(int(os.environ.get("CALL_SEEDS", "2"))))
def test_random_calls_do_what_they_do_on_local_files(fs, tmp_path, seed):
    rng = random.Random(seed)
    make_tree(theirs := tmp_path / "file")
    make_tree(ours := tmp_path / "ours")
    history = []

    for title, function in (random_call(rng) for _ in range(40)):
        history.append(title)
        expected = outcome(function, fsspec.filesystem("file"), theirs)
        assert outcome(function, fs, ours) == expected, history
