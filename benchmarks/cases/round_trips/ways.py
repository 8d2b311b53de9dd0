"""The ways in which a job can name the same files, each as a line of bash.

On the file server, ``$D`` is the directory of the files, ``$D.bundle`` lists them, ``$D-links`` has
a link to each, ``$D-venv`` has them as a package, ``$D.tar`` is their archive, and ``$OUT`` is
empty. ``$LOCAL`` has them on the node's disk. ``$RUN`` is ``swarmcache run`` with its options for
this machine.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace

COLD, PEER, CACHED = STATES = ("cold", "peer", "cached")

_GET_LIST = "swarmcache get --strict $D/*.tar"
_PAUSE = "echo; cat"


@dataclass(frozen=True)
class Way:
    """A command, the states in which it is measured, and its targets per file."""

    script: str
    states: tuple[str, ...] = STATES
    round_trips_max: float | None = 0.5
    operations_max: float | None = None
    # What caches the files for the later states, if the script does not.
    preparation: str = ""
    # Whether it must read every file from the file server when it is cold.
    reads_all: bool = True
    # Whether it must write every file to ``$OUT``.
    writes_all: bool = False
    # Whether it prints a line and waits for the end of its stdin. Only the rest is then measured.
    pauses: bool = False
    # Whether it waits for each file by design. It is then slow, and has only the small size.
    serial: bool = False

    @property
    def is_run(self) -> bool:
        return "$RUN" in self.script


def _run_with_list(options: str) -> Way:
    return Way(f"$RUN {options} -- true", round_trips_max=0.4, operations_max=6)


def _python(code: str) -> str:
    program = f"import sys, swarmcache; paths = sys.argv[1:]\n{code}"
    return f"python -c {shlex.quote(program)} $D/*.tar"


def _fsspec(code: str) -> str:
    return _python(f"import fsspec; fs = fsspec.filesystem('swarmcache', strict=True)\n{code}")


def _query(words: str, states: tuple[str, ...] = STATES) -> Way:
    return Way(f"swarmcache {words}", states, preparation=_GET_LIST, reads_all=False)


def _check_at_end(options: str) -> Way:
    return Way(f"$RUN {options} -- sh -c '{_PAUSE}'", (COLD,), reads_all=False, pauses=True)


def _writing(script: str) -> Way:
    """The kernel creates the names of one directory in series, so there is no target."""
    return Way(script, (COLD,), None, reads_all=False, writes_all=True, serial=True)


WAYS = {
    "mount_directory": Way("$RUN --mount $D -- true"),
    "mount_pattern": _run_with_list('--mount "$D/*.tar"'),
    "mount_list": _run_with_list("--mount $D/*.tar"),
    "mount_bundle": _run_with_list("--mount $D.bundle"),
    "mount_links": Way("$RUN --mount $D-links -- true"),
    "data_directory": Way("$RUN --data X=$D -- true"),
    "data_one_file": Way("$RUN --data X=$D/0.tar -- true", reads_all=False),
    "prefetch_list": _run_with_list("--prefetch $D/*.tar"),
    "env": Way("$RUN --env $D-venv -- true"),
    "get_directory": Way("swarmcache get --strict $D"),
    "get_archive": Way("swarmcache get --strict --extract $D.tar"),
    "get_list": Way(_GET_LIST, round_trips_max=0.3, operations_max=5),
    "get_bundle": Way("swarmcache get --strict $D.bundle", round_trips_max=0.3, operations_max=5),
    "cf_bundle": Way("swarmcache cf $D.bundle"),
    "cf_conjunct": Way("swarmcache cf --conjunct $D.bundle", (COLD,)),
    "get_many": Way(_python("swarmcache.get_many(paths, strict=True)")),
    "iter_files": Way(_python("list(swarmcache.iter_files(paths, strict=True))"), serial=True),
    "fsspec_cat": Way(_fsspec("fs.cat(paths)")),
    "fsspec_get": Way(_fsspec("fs.get(paths[0].rpartition('/')[0], 'got', True)"), (COLD,)),
    "prefetch": Way("swarmcache prefetch --node $NODE $D/*.tar"),
    "locate": _query("locate $D/*.tar"),
    "hosts": _query("hosts $D.bundle"),
    "submit": _query("submit --dry-run sbatch $JOB_SCRIPT"),
    "cf_locate": _query("cf -l $D/*.tar", (PEER,)),
    "path": _query("path $D/*.tar", (COLD,)),
    "pin": _query("pin $D/*.tar", (CACHED,)),
    "rm": _query("rm $D/*.tar", (CACHED,)),
    "cp_list": _writing("swarmcache cp $LOCAL/*.tar $OUT"),
    "cp_tree": _writing("swarmcache cp -r $LOCAL $OUT"),
    "end_directory": _check_at_end("--mount $D"),
    "end_pattern": _check_at_end('--mount "$D/*.tar"'),
    "end_saving": replace(
        _writing(f"cd $OUT; $RUN --data X=$D -- sh -c 'cp -r $LOCAL $X/new; {_PAUSE}'"), pauses=True
    ),
}
