"""The features, each as a line of bash beside a line that does the same by hand.

``$D`` is the directory of the input, ``$F`` its first file, and ``$D.bundle`` lists its files.
``$OUT`` and ``$COPY`` are empty directories for swarmcache and for the work by hand. An input is on
the file server and these two are local, or the reverse for a feature that writes. ``$ORIGINAL`` is
``$D`` without the server's latency. ``$NEW_NODE`` is the socket of a second daemon.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from benchmarks.tools.datasets import FILES_PER_CLASS

# The figures of a feature.
CPU, READ, SENT, TIME = "CPU time", "bytes read", "the server sends", "time at 1 ms"


class Input(NamedTuple):
    """Files of one size, in directories that all lie side by side."""

    files: int
    file_bytes: int = 20_000
    files_per_directory: int = FILES_PER_CLASS


class Way(NamedTuple):
    """A way of doing the work by hand."""

    name: str
    script: str


@dataclass(frozen=True)
class Feature:
    """One row of the table. Only ``script`` and ``by_hand`` are timed."""

    script: str
    by_hand: Way
    small: Input
    large: Input
    # Runs once. With ``is_warm``, both ways then run once more than is measured.
    setup: str = ""
    is_warm: bool = False
    # Before each run: a script, the share of the files that is rewritten, the files that are added.
    reset: str = ""
    rewrites_every: int = 0
    adds_files: int = 0
    # Must succeed after the last run. ``$PRINTED`` is a file with the script's output.
    check: str = ""
    writes: bool = False
    daemons: int = 1
    figures: tuple[str, ...] = (CPU, TIME)
    runs: int = 3  # in memory
    # The figures of the manual, each with its target for the large input, if it has one: the
    # highest ratio, or for ``SENT`` the highest percentage.
    main: Mapping[str, float | None] = field(default_factory=dict)


_ONE_FILE = Input(1, 3_000_000), Input(1, 700_000_000)
_TREE = Input(300), Input(60_000)
_LIST = Input(40), Input(900)
_RESULTS = Input(40), Input(1500)

_FORGET = "swarmcache rm $D $D.tar $D.bundle; rm -rf $OUT/* $COPY/*"
_SAME_TREE = "diff -r $ORIGINAL $(tail -1 $PRINTED)"
_SAME_FILE = "cmp $ORIGINAL/*/* $(cat $PRINTED) && ! grep ^$D $PRINTED"
_SAME_LIST = "cmp <(cat $ORIGINAL/*/*) <(xargs cat <$PRINTED) && ! grep ^$D $PRINTED"
_SAME_RESULTS = "diff -r $D $OUT"
_GET = "swarmcache get --strict $D"
_RUN = "swarmcache run --interface lo --cache-dir $OUT"
_OTHER_USER = "setpriv --reuid=65534 --regid=65534 --clear-groups"
_VENV = "python -m venv --without-pip $ORIGINAL"

_CP_TREE = Way("cp -a", "cp -a $D $COPY")
_CP_FILES = Way("cp", "cp $D/*/* $COPY")
_START_PYTHON = Way("python -c pass", "python -c pass")
_RSYNC = Way("rsync -a", "rsync -a $D/ $COPY")
_CP_AND_RM = Way("cp -a, rm -r", "cp -a $D $COPY/data && rm -r $COPY/data")


def _cold(script: str, by_hand: Way, inputs: tuple[Input, Input], check: str = "") -> Feature:
    return Feature(script, by_hand, *inputs, reset=_FORGET, check=check)


def _hit(script: str, by_hand: Way, inputs: tuple[Input, Input], check: str = "") -> Feature:
    return Feature(script, by_hand, *inputs, is_warm=True, check=check)


def _write(script: str, by_hand: Way, inputs: tuple[Input, Input], check: str) -> Feature:
    reset = "swarmcache rm $OUT; rm -rf $OUT/* $COPY/*"
    return Feature(script, by_hand, *inputs, reset=reset, check=check, writes=True)


def _python(code: str) -> str:
    """A program that has the input's ``paths``, and ``same``, which compares their contents."""
    start = (
        "import glob, os\n"
        "D, ORIGINAL, OUT, COPY = map(os.getenv, ['D', 'ORIGINAL', 'OUT', 'COPY'])\n"
        "originals = sorted(glob.glob(ORIGINAL + '/*/*'))\n"
        "paths = [D + path[len(ORIGINAL):] for path in originals]\n"
        "def read(path):\n    with open(path, 'rb') as file: return file.read()\n"
        "def same(contents): assert list(contents) == list(map(read, originals))\n"
    )
    return f"python -c {shlex.quote(start + code)}"


def _api(copies: str) -> str:
    return _python(f"import swarmcache\nsame(map(read, {copies}))")


def _fsspec(code: str, inputs: tuple[Input, Input]) -> Feature:
    def program(arguments: str, target: str) -> str:
        start = f"import fsspec\nfs = fsspec.filesystem({arguments})\ntarget = {target}\n"
        return _python(start + code)

    by_hand = Way("file://", program("'file'", "COPY"))
    return _cold(program("'swarmcache', strict=True", "OUT"), by_hand, inputs)


def _warm(feature: Feature) -> Feature:
    return replace(feature, reset="", is_warm=True)


def _aim(feature: Feature, main: Mapping[str, float | None]) -> Feature:
    return replace(feature, main=main)


_SHUTIL = Way(
    "shutil.copy", _python("import shutil\nsame(read(shutil.copy(p, COPY)) for p in paths)")
)
_OPEN = Way("open", _python("same(map(read, paths))"))
_LOOP = _api("(swarmcache.get(path, strict=True) for path in paths)")
_MANY = _api("swarmcache.get_many(paths, strict=True)")
_ITERATE = _api("swarmcache.iter_files(paths, strict=True)")
_GATHER = _python(
    "import asyncio, swarmcache\nasync def main():\n"
    "    async with swarmcache.aio.Client() as client:\n"
    "        return await asyncio.gather(*[client.get(path, strict=True) for path in paths])\n"
    "same(map(read, asyncio.run(main())))"
)
_RANGES = (  # of 100 bytes, one for each 1,000 bytes of the file
    "data = read(originals[0])\nfor at in range(0, len(data), 1000):\n"
    "    assert fs.cat_file(paths[0], at, at + 100) == data[at : at + 100]"
)
_OPEN_EACH = "same(fs.open(path).read() for path in paths)"
_PIPE = "for path in paths: fs.pipe_file(target + '/' + os.path.basename(path), read(path))"
_FLAT_RESULTS = "cmp <(cat $D/*/*) <(cat $OUT/*)"
_CP_R = "swarmcache cp -r $D/. $OUT"
_CP_R_BY_HAND = Way("cp -r", "cp -r --preserve=timestamps $D/. $COPY")
_SYNC = Feature(
    "swarmcache cp -r -u $D/. $OUT",
    _RSYNC,
    Input(40, 5000),
    Input(20_000, 5000),
    setup="cp -a $D/. $OUT; cp -a $D/. $COPY",
    adds_files=20,
    check=_SAME_RESULTS,
    writes=True,
)
_REWRITTEN = replace(_warm(_write(_CP_R, _CP_R_BY_HAND, _RESULTS, _SAME_RESULTS)), rewrites_every=1)
_UPDATE = replace(_hit(_GET, _RSYNC, _TREE, _SAME_TREE), rewrites_every=100)
_ON_BOTH_NODES = f"{_GET} >/dev/null & SWARMCACHE_SOCKET=$NEW_NODE {_GET} && wait $!"
_FROM_PEER = f"{_FORGET}; SWARMCACHE_SOCKET=$NEW_NODE swarmcache get $D/*/*"

FEATURES = {
    # The commands that read.
    "get_file": _cold("swarmcache get $F", _CP_FILES, _ONE_FILE, _SAME_FILE),
    "get_file_hit": _hit("swarmcache get $F", _START_PYTHON, _ONE_FILE, _SAME_FILE),
    "get_files": _cold("swarmcache get $D/*/*", _CP_FILES, _LIST, _SAME_LIST),
    "get_files_hit": _hit("swarmcache get $D/*/*", _RSYNC, _LIST, _SAME_LIST),
    "get_tree": _aim(_cold(_GET, _CP_TREE, _TREE, _SAME_TREE), {CPU: None}),
    "get_tree_hit": _aim(_hit(_GET, _RSYNC, _TREE, _SAME_TREE), {TIME: 0.5}),
    "get_tree_hit_by_user": _aim(
        _hit(f"{_OTHER_USER} {_GET}", _RSYNC, _TREE, _SAME_TREE), {CPU: 2.5}
    ),
    "get_tree_update": replace(
        _UPDATE,
        figures=(CPU, READ, SENT, TIME),
        main={CPU: 5, READ: 2, TIME: 0.5},
    ),
    "get_tree_update_new_node": replace(
        _UPDATE,
        script=_ON_BOTH_NODES,
        reset="SWARMCACHE_SOCKET=$NEW_NODE swarmcache rm $D",
        daemons=2,
        figures=(SENT,),
        runs=1,
        main={SENT: 2},
    ),
    "get_archive": replace(
        _cold(
            "swarmcache get --strict --extract $D.tar",
            Way("tar -x", "tar -xf $D.tar -C $COPY"),
            (Input(300), Input(12_000)),
            _SAME_TREE,
        ),
        setup="tar -cf $ORIGINAL.tar -C $ORIGINAL .",
    ),
    "env": replace(_cold("swarmcache env --strict $D", _CP_TREE, _TREE), setup=_VENV),
    "env_hit": replace(_hit("swarmcache env --strict $D", _RSYNC, _TREE), setup=_VENV),
    # The commands that write.
    "cp_file": _write("swarmcache cp $F $OUT", _CP_FILES, _ONE_FILE, _FLAT_RESULTS),
    "cp_files": _write("swarmcache cp $D/*/* $OUT", _CP_FILES, _RESULTS, _FLAT_RESULTS),
    "cp_tree": _aim(_write(_CP_R, _CP_R_BY_HAND, _RESULTS, _SAME_RESULTS), {CPU: 12}),
    "cp_tree_again": _aim(
        _warm(_write(_CP_R, Way("rsync -ac", "rsync -ac $D/ $COPY"), _RESULTS, _SAME_RESULTS)),
        {CPU: 20},
    ),
    "cp_tree_rewritten": _REWRITTEN,
    "cp_tree_rewritten_cached": replace(_REWRITTEN, reset="swarmcache get $OUT/*/*"),
    "cp_tree_update": _aim(_SYNC, {CPU: 6, TIME: 0.5}),
    "cp_tree_update_folders": replace(_SYNC, small=Input(40, 5000, 4), large=Input(8000, 5000, 4)),
    "cp_tree_update_all": replace(_SYNC, large=_RESULTS[1], adds_files=0, rewrites_every=1),
    "cp_tree_folders": _write(
        _CP_R, _CP_R_BY_HAND, (Input(40, 5000, 4), Input(1500, 5000, 4)), _SAME_RESULTS
    ),
    # The commands for the cache.
    "ls": Feature(
        "swarmcache ls",
        Way("find -ls", "find $COPY -ls"),
        *_LIST,
        setup="swarmcache get $D/*/*; cp -a $D $COPY",
        figures=(CPU,),
    ),
    "verify": Feature(
        "swarmcache verify",
        Way("sha256sum", "find $COPY -type f -exec sha256sum {} +"),
        *_TREE,
        setup=f"{_GET}; cp -a $D $COPY",
        figures=(CPU,),
    ),
    "rm": Feature(
        "swarmcache rm $D",
        Way("rm -r", "rm -r $COPY/*"),
        *_LIST,
        reset="swarmcache get $D/*/*; cp -a $D $COPY",
        figures=(CPU,),
    ),
    # ``run``, with a daemon of its own.
    "run_mount": Feature(f"{_RUN} --mount $D -- true", _CP_AND_RM, *_TREE, daemons=0),
    "run_data": Feature(f"{_RUN} --data X=$D -- true", _CP_AND_RM, *_TREE, daemons=0),
    "run_kept": Feature(
        f"{_RUN} --keep-cache --mount $D -- true", _RSYNC, *_TREE, is_warm=True, daemons=0
    ),
    # Python.
    "python_get": _cold(_LOOP, _SHUTIL, _LIST),
    "python_get_hit": _hit(_LOOP, _OPEN, _LIST),
    "python_get_from_peer": replace(_cold(_LOOP, _SHUTIL, _LIST), reset=_FROM_PEER, daemons=2),
    "python_get_many": _cold(_MANY, _SHUTIL, _LIST),
    "python_get_many_hit": _hit(_MANY, _OPEN, _LIST),
    "python_iter_files": _aim(_cold(_ITERATE, _SHUTIL, _LIST), {CPU: 10}),
    "python_cp": _write(
        _python("import swarmcache\nswarmcache.cp(D + '/.', OUT)"),
        Way("shutil.copytree", _python("import shutil\nshutil.copytree(D, COPY + '/data')")),
        _RESULTS,
        _SAME_RESULTS,
    ),
    "aio_get": _aim(_cold(_GATHER, _SHUTIL, (Input(40), Input(300))), {CPU: 6}),
    "aio_get_hit": _hit(_GATHER, _OPEN, _LIST),
    # fsspec.
    "fsspec_open": _fsspec(_OPEN_EACH, _LIST),
    "fsspec_cat": _fsspec("same(map(fs.cat(paths).get, paths))", _LIST),
    "fsspec_ranges": _aim(
        _warm(_fsspec(_RANGES, (Input(1, 40_000), Input(1, 3_000_000)))), {CPU: 5}
    ),
    "fsspec_write": _write(
        _fsspec(_PIPE, _LIST).script, _fsspec(_PIPE, _LIST).by_hand, _LIST, _FLAT_RESULTS
    ),
    # CacheManager's command.
    "cf": _cold("swarmcache cf $F", _CP_FILES, _ONE_FILE, _SAME_FILE),
    "cf_hit": _hit("swarmcache cf $F", _RSYNC, _ONE_FILE, _SAME_FILE),
    "cf_bundle": _cold("cat $(swarmcache cf $D.bundle)", _CP_FILES, _LIST, _SAME_LIST),
    "cf_cp": _write("swarmcache cf -cp $F $OUT/result", _CP_FILES, _ONE_FILE, _FLAT_RESULTS),
}
