"""Works out from their arguments what GNU's ``cp``, ``mv`` and ``ln`` will write."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress

from msgspec.structs import replace

from swarmcache.engine.wire.deliveries import Manner
from swarmcache.run.copying.arguments import Arguments, BadArguments, Syntax, parse
from swarmcache.system.job_mounts import has_mounts_below
from swarmcache.writeback.releases import Rules, Skips, Writes, real_name

_WITH_VALUE = ["-t", "-S", "--target-directory", "--suffix"]
_FLAGS = (
    *("--backup", "--force", "--interactive", "--no-target-directory", "--verbose", "--help"),
    *("--version",),
)
_OF_CP_AND_MV = ("--no-clobber", "--strip-trailing-slashes", "--update", "--context", "--debug")
_OF_CP = (
    *("--archive", "--attributes-only", "--copy-contents", "--link", "--dereference"),
    *("--no-dereference", "--preserve", "--parents", "--recursive", "--reflink"),
    *("--remove-destination", "--symbolic-link", "--one-file-system", "--keep-directory-symlink"),
)
_SYNTAX = {
    "cp": Syntax([*_WITH_VALUE, "--sparse", "--no-preserve"], _FLAGS + _OF_CP_AND_MV + _OF_CP),
    "mv": Syntax(_WITH_VALUE, [*_FLAGS, *_OF_CP_AND_MV, "--exchange", "--no-copy"]),
    "ln": Syntax(_WITH_VALUE, [*_FLAGS, "--logical", "--physical", "--relative", "--symbolic"]),
}
_WITHOUT_DATA = (
    *("--help", "--version", "-s", "--symbolic", "--symbolic-link", "--attributes-only"),
    *("--exchange",),
)
_KEEPING_LINKS = ("-P", "--no-dereference", "-d", "-a", "--archive")
_FOLLOWING_LINKS = ("-L", "--dereference")


def plan(tool: str, words: list[str], environ: Mapping[str, str], writes: Writes) -> None:
    """Add the call to ``writes``. Raises BadArguments."""
    arguments = parse(words, _SYNTAX[tool])
    if arguments.has(*_WITHOUT_DATA):
        return

    pairs = _pairs(arguments, writes)
    if tool == "ln" or arguments.has("-l", "--link"):
        for source, destination in pairs:
            _add_kept(source, destination, writes)
    elif tool == "mv":
        rules = _rules_of_mv(arguments, environ)
        for source, destination in pairs:
            _add_move(source, destination, rules, writes)
    else:
        rules = _rules_of_cp(arguments, environ)
        for source, destination in pairs:
            writes.add_copy(source, destination, rules)


def _pairs(arguments: Arguments, writes: Writes) -> Iterator[tuple[bytes, bytes]]:
    """Each source with the path that it gets. Raises BadArguments."""
    sources = list(map(os.fsencode, arguments.operands))
    target = os.fsencode(arguments.value_of("-t", "--target-directory"))
    names_directory = bool(target) or len(sources) > 2
    if not target:
        if len(sources) < 2:
            raise BadArguments
        target = sources.pop()

    # In a directory that is mounted whole, the job may have failed to create the target.
    names_directory |= target.endswith(b"/")
    was_refused = not os.path.lexists(target) and writes.is_read_only(real_name(target))
    is_into = os.path.isdir(target) or (names_directory and was_refused)
    is_into = is_into and not arguments.has("-T", "--no-target-directory")
    if not is_into and len(sources) > 1:
        raise BadArguments

    has_parents = arguments.has("--parents")
    for source in sources:
        name = source.lstrip(b"/") if has_parents else os.path.basename(source.rstrip(b"/"))
        yield source, os.path.join(target, b"." if name == b".." else name) if is_into else target


def _add_move(source: bytes, destination: bytes, rules: Rules, writes: Writes) -> None:
    """From another file system, ``mv`` copies a mounted file and then fails to remove it."""
    if writes.is_read_only(real_name(source)) and _add_kept(source, destination, writes):
        return

    is_directory = os.path.isdir(source) and not os.path.islink(source)
    if is_directory and has_mounts_below(real_name(destination)) and _has_entries(destination):
        if rules.backup_suffix:  # the directory gives way, and its mounts go with it
            return
        # The job may have tried to remove the directory first.
        rules = replace(rules, manner=Manner.WITH_DIRECTORY)
    writes.add_copy(source, destination, rules)


def _has_entries(directory: bytes) -> bool:
    """The record of the mounts stays when a job renames their directory, or empties it."""
    with suppress(OSError), os.scandir(directory) as entries:
        return any(entries)
    return False


def _add_kept(source: bytes, destination: bytes, writes: Writes) -> bool:
    """Note a source whose mount denies it another name. False if it is on another file system."""
    source, destination = real_name(source), real_name(destination)
    with suppress(OSError):
        if os.stat(os.path.dirname(source)).st_dev == os.stat(os.path.dirname(destination)).st_dev:
            if writes.is_read_only(source) or has_mounts_below(source):
                writes.call.kept.append(source)
            return True
    return False


def _rules_of_mv(arguments: Arguments, environ: Mapping[str, str]) -> Rules:
    return Rules(
        Manner.REPLACING,
        recurses=True,
        follows_named_links=False,
        follows_links=False,
        writes_through_links=False,
        skips=_skips(arguments, arguments.last_of("-n", "--no-clobber", "-f", "-i")),
        backup_suffix=_backup_suffix(arguments, environ),
    )


def _rules_of_cp(arguments: Arguments, environ: Mapping[str, str]) -> Rules:
    recurses = arguments.has("-r", "-R", "--recursive", "-a", "--archive")
    on_links = arguments.last_of(*_KEEPING_LINKS, *_FOLLOWING_LINKS, "-H")
    follows = on_links in _FOLLOWING_LINKS if on_links else not recurses

    backup_suffix = _backup_suffix(arguments, environ)
    if backup_suffix or arguments.has("--remove-destination"):
        manner = Manner.REPLACING
    else:
        manner = Manner.FORCED if arguments.has("-f", "--force") else Manner.IN_PLACE

    return Rules(
        manner,
        recurses,
        follows_named_links=follows or on_links == "-H",
        follows_links=follows,
        writes_through_links=manner is not Manner.REPLACING,
        skips=_skips(arguments, arguments.last_of("-n", "--no-clobber", "-i")),
        backup_suffix=backup_suffix,
    )


def _skips(arguments: Arguments, on_existing: str) -> Skips:
    """``on_existing``: the option that decides whether an existing file is overwritten."""
    which = arguments.value_of("--update")
    if on_existing in ("-n", "--no-clobber") or which.startswith("none"):
        return lambda _source, _there: True

    updates = arguments.has("-u", "--update") and which != "all"
    return lambda source, there: updates and source.st_mtime_ns <= there.st_mtime_ns


def _backup_suffix(arguments: Arguments, environ: Mapping[str, str]) -> bytes:
    """The suffix of a simple backup; empty if the tool makes no backups."""
    is_turned_off = arguments.value_of("--backup") in ("none", "off")
    if is_turned_off or not arguments.has("-b", "--backup", "-S", "--suffix"):
        return b""
    suffix = arguments.value_of("-S", "--suffix") or environ.get("SIMPLE_BACKUP_SUFFIX")
    return os.fsencode(suffix or "~")
