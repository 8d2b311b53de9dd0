"""Works out what a local ``rsync`` will write. Its own dry run tells, so all filters are exact."""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from typing import IO

from swarmcache.engine.wire.deliveries import Manner
from swarmcache.run.copying import stand_ins
from swarmcache.run.copying.arguments import Arguments
from swarmcache.run.copying.rsync_words import (
    is_relative,
    is_remote,
    is_renamed,
    lists_of,
    resolved,
    split_source,
)
from swarmcache.run.copying.stand_ins import Change
from swarmcache.system.job_mounts import has_mounts_below, own_directory
from swarmcache.values.locations import DATA_VARIABLE
from swarmcache.writeback.modes import Modes
from swarmcache.writeback.releases import Writes, real_name

_WRITING_NOTHING = (
    *("-n", "--dry-run", "--list-only", "--only-write-batch", "--read-batch", "--server"),
    *("--daemon",),
)
# These would silence the dry run, make it leave traces, or stop it at a missing directory.
_NOT_FOR_DRY_RUN = (
    *("-q", "--quiet", "--info", "--log-file", "--write-batch", "--msgs2stderr", "--stderr"),
    *("-T", "--temp-dir"),
)
_IN_PLACE = ("--inplace", "--append", "--append-verify")
_DESCRIPTOR = re.compile(rf"-|/dev/stdin|/(?:dev|proc/self|proc/{os.getpid()})/fd/(\d+)")
# The code of an unchanged entry is a dot, its type and blanks.
_CHANGE = re.compile(rb"^//(?!\.. +//)(.{9,12}?)//(.*)$", re.MULTILINE)
_NOWHERE = "/.swarmcache-nowhere"
_ESCAPE = re.compile(rb"\\#([0-3][0-7]{2})")
# ``run`` may have saved results in the directory that the job mirrors onto.
_PROTECT_SAVED = "--filter=P swarmcache-saved-*/"


def plan(real: str, arguments: Arguments, environ: Mapping[str, str], writes: Writes) -> list[str]:
    """Add the call to ``writes``, and return the words for rsync."""
    operands = arguments.operands
    if any(map(is_remote, operands)) or len(operands) < 2 or arguments.has(*_WRITING_NOTHING):
        return arguments.words

    leaves_groups = _cannot_set_groups(arguments)
    overriding = ["--no-group"] if leaves_groups else []
    output = b""
    if _make_lists_repeatable(arguments, environ):
        output = _dry_run(real, arguments, overriding, environ)

    changes = list(_changes(arguments, output))
    with closing(Modes()) as modes:
        spared = stand_ins.spare_originals(changes, modes)
    for change in spared.wanted:
        _add(change, arguments, writes)
    if leaves_groups:
        _pass_groups_on(spared.wanted, writes)

    deletes = any(option.name.startswith("--del") for option in arguments.options)
    added = [_PROTECT_SAVED] if deletes else []
    if spared.hidden:
        end = b"\0" if arguments.has("-0", "--from0") else b"\n"
        with _temporary_file(environ) as rules:
            rules.write(stand_ins.filter_rules(spared, end))
        added.append(f"--filter=merge {rules.name}")
    if spared.directories and not arguments.has("--files-from"):
        skeleton = stand_ins.make_skeleton(spared.directories, environ.get(DATA_VARIABLE))
        added += _sources_in(skeleton, arguments)
    return [*added, *arguments.words_with(*overriding)]


def _cannot_set_groups(arguments: Arguments) -> bool:
    """Whether rsync would try to give files a group that the job's user namespace lacks.

    It would fail, and leave them readable by their owner alone. So the watcher does it instead.
    """
    preserving = ("-a", "--archive", "-g", "--group")
    preserves = arguments.last_of(*preserving, "--no-g", "--no-group") in preserving
    if not preserves or arguments.has("--chown", "--groupmap"):
        return False
    has_other_groups = not {os.getegid()}.issuperset(os.getgroups())
    return has_other_groups and os.geteuid() != 0 and bool(own_directory())


def _pass_groups_on(changes: Sequence[Change], writes: Writes) -> None:
    """Have the watcher set each group that a destination does not get without ``--group``."""

    @cache
    def gives_other_group(directory: bytes) -> bool:
        try:
            status = os.stat(directory)
        except OSError:  # rsync is to create it
            return directory != b"/" and gives_other_group(os.path.dirname(directory))
        return bool(status.st_mode & stat.S_ISGID) and status.st_gid != os.getegid()

    for change in (each for each in changes if not each.is_removal):
        if gives_other_group(os.path.dirname(change.destination)):
            writes.call.taking_groups.append((change.source, change.destination))
        else:
            writes.pass_group_on(change.source, change.destination)


def _sources_in(skeleton: bytes, arguments: Arguments) -> Iterator[str]:
    """The skeleton's counterparts of the sources. A wider one would widen ``--delete`` too."""
    marker = b"/./" if is_relative(arguments) else b"/"
    for source in map(os.fsencode, arguments.operands[:-1]):
        _, name = split_source(source, arguments)
        if os.path.isdir(skeleton + marker + name):
            yield os.fsdecode(skeleton + marker + name)


def _add(change: Change, arguments: Arguments, writes: Writes) -> None:
    if change.is_removal:
        return
    if change.is_directory:
        writes.note_attributes(change.destination)
        return

    if arguments.has("-b", "--backup", "--backup-dir"):
        writes.add_backup(change.destination, _backup_of(change, arguments))
    keeps_links = arguments.has("-l", "--links", "-a", "--archive") and change.is_link
    source = change.source if keeps_links else os.path.realpath(change.source)
    manner = Manner.IN_PLACE if arguments.has(*_IN_PLACE) else Manner.REPLACING
    if os.path.isdir(change.destination) and has_mounts_below(change.destination):
        manner = Manner.WITH_DIRECTORY
    writes.add(source, change.destination, manner)


def _backup_of(change: Change, arguments: Arguments) -> bytes:
    suffix = os.fsencode(arguments.value_of("--suffix"))
    directory = os.fsencode(arguments.value_of("--backup-dir"))
    if not directory:
        return change.destination + (suffix or b"~")
    top = change.destination.removesuffix(change.name)
    return real_name(os.path.join(top, directory, change.name + suffix))


def _dry_run(
    real: str, arguments: Arguments, overriding: Sequence[str], environ: Mapping[str, str]
) -> bytes:
    """The itemized entries."""
    *sources, target = arguments.operands
    if not os.path.isdir(os.path.dirname(target.rstrip("/")) or "."):
        # rsync would stop before it lists anything, but a mount may have refused that directory.
        target = _NOWHERE + "/" * target.endswith("/")

    options = (each for each in arguments.options if each.name not in _NOT_FOR_DRY_RUN)
    words = [word for option in options for word in option.words()]
    if arguments.has("--link-dest"):
        words.append("-ii")  # or else what it links is not listed
    words += [*overriding, "--dry-run", "--out-format=//%i//%n", "--", *sources, target]
    return subprocess.run(
        [real, *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=environ,
        close_fds=False,
        check=False,
    ).stdout


def _make_lists_repeatable(arguments: Arguments, environ: Mapping[str, str]) -> bool:
    """Replace each list that a dry run would use up by a file with its content.

    False if one is behind a stranger's link, which only rsync itself may decide to follow.
    """
    for option, path in lists_of(arguments):
        descriptor = _DESCRIPTOR.fullmatch(path)
        if not (descriptor or Path(path).is_fifo()):
            continue
        if not descriptor and resolved(path) is None:
            return False

        source = int(descriptor[1] or 0) if descriptor else path
        with _temporary_file(environ) as file, open(source, "rb", closefd=not descriptor) as pipe:
            shutil.copyfileobj(pipe, file)
        arguments.replace_end(option, path, file.name)
    return True


def _temporary_file(environ: Mapping[str, str]) -> IO[bytes]:
    """A file in the job's directory of links, which is removed when the job ends."""
    directory = os.path.realpath(environ.get(DATA_VARIABLE) or tempfile.gettempdir())
    return tempfile.NamedTemporaryFile(prefix=".swarmcache-", dir=directory, delete=False)


def _changes(arguments: Arguments, output: bytes) -> Iterator[Change]:
    *sources, target = map(os.fsencode, arguments.operands)
    tops = _Tops([split_source(source, arguments) for source in sources])
    has_new_name = is_renamed(arguments)
    real_directory = cache(os.path.realpath)

    def real(top: bytes, name: bytes) -> bytes:
        directory, last = os.path.split(os.path.join(top, name))
        return os.path.normpath(os.path.join(real_directory(directory), last))

    for items, escaped in _CHANGE.findall(output):
        # With -R, rsync prints the leading slash of an absolute source.
        name = _ESCAPE.sub(lambda match: bytes([int(match[1], 8)]), escaped).strip(b"/") or b"."
        source = real(tops.of(name), name)
        yield Change(items, name, source, real_name(target) if has_new_name else real(target, name))


class _Tops:
    """Finds the source of each name that rsync prints. ``sources``: from ``split_source``.

    A file that merely lies beside a source is none. Of several sources, rsync takes the first
    that exists.
    """

    def __init__(self, sources: Sequence[tuple[bytes, bytes]]) -> None:
        self._is_one = len({top for top, _ in sources}) == 1
        if not self._is_one:
            sources = sorted(sources, key=lambda each: not os.path.lexists(os.path.join(*each)))
        self._tops = [top for top, _ in sources]
        # These three have the indexes of sources.
        self._named: dict[bytes, list[int]] = {}  # by their own name
        self._implied: dict[bytes, int] = {}  # by the parents that -R adds
        self._entries: dict[bytes, dict[bytes, list[int]]] = {}  # by directory, and then by name
        for index, (_, name) in enumerate(sources):
            self._named.setdefault(os.path.normpath(name), []).append(index)
            for parent in stand_ins.parents_of(os.path.normpath(name)):
                self._implied.setdefault(parent, index)

    def of(self, name: bytes) -> bytes:
        """The directory from which a name counts. For a removal, that of the nearest parent."""
        for each in () if self._is_one else (name, *stand_ins.parents_of(name), b"."):
            if indexes := self._having(each):
                return self._tops[min(indexes)]
            if each in self._implied:
                return self._tops[self._implied[each]]
        return self._tops[0]

    def _having(self, name: bytes) -> list[int]:
        directory, last = os.path.split(name)
        below_named = [] if name == b"." else self._entries_of(directory or b".").get(last, [])
        return self._named.get(name, []) + below_named

    def _entries_of(self, directory: bytes) -> dict[bytes, list[int]]:
        """List a directory once in each source, instead of looking for each name in all."""
        if directory not in self._entries:
            entries = self._entries[directory] = {}
            for index in self._having(directory):
                with suppress(OSError):
                    for name in os.listdir(os.path.join(self._tops[index], directory)):
                        entries.setdefault(name, []).append(index)
        return self._entries[directory]
