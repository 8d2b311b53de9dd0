"""The command line of ``rsync``: its syntax, and its paths without the symbolic links of root.

Since 3.5, rsync follows a link in its destination or in an option's path only if root or the user
owns it. In a job's user namespace it cannot tell root from a stranger, so the wrapper follows
root's links for it. A stranger's link stays in the path, and rsync refuses it as usual.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial

from swarmcache.run.copying.arguments import Arguments, Option, Syntax, parse
from swarmcache.run.copying.link_owners import belongs_to_root
from swarmcache.system.linux import O_PATH

_LISTS = ("--files-from", "--exclude-from", "--include-from")
_FILES = (
    *("--log-file", "--password-file", "--early-input"),
    *("--read-batch", "--write-batch", "--only-write-batch"),
)
# The receiver uses these. A relative one counts from the destination.
_DIRECTORIES = ("--backup-dir", "-T", "--temp-dir", "--link-dest", "--copy-dest", "--compare-dest")
_PARTIAL_DIRECTORY = "--partial-dir"  # a relative one counts from each file
# rsync is asked about the other long options. The values of these may begin with a dash.
_WITH_VALUE = (
    *(*_LISTS, *_FILES, *_DIRECTORIES, _PARTIAL_DIRECTORY, "-B", "-e", "-f", "-M", "-@"),
    *("--filter", "--exclude", "--include", "--suffix", "--chmod", "--remote-option"),
    *("--out-format", "--log-format", "--log-file-format"),
)
_MERGE_RULE = re.compile(r"(?:merge|\.)[^ _]*[ _](.+)")
_MERGING = (":", "dir-merge", ".", "merge")  # a merged file may have a ``dir-merge`` itself
_LINKS_MAX = 40  # in one path, as in Linux


def read(real: str, words: list[str], environ: Mapping[str, str]) -> Arguments:
    """Split the words of a call. Raises BadArguments."""
    return parse(words, Syntax(_WITH_VALUE, asks=partial(_takes_value, real, environ)))


def _takes_value(real: str, environ: Mapping[str, str], option: str) -> bool:
    """Ask rsync, which gains options with each release. It fails if ``--help`` is the value."""
    return bool(
        subprocess.run(
            [os.path.abspath(real), option, "--help"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            cwd="/proc",  # where the option can create no file
            env=environ,
            check=False,
        ).returncode
    )


def is_remote(operand: str) -> bool:
    return ":" in operand.partition("/")[0]


def is_renamed(arguments: Arguments) -> bool:
    """Whether the destination is the new name of a single file, and not a directory for it."""
    *sources, target = arguments.operands
    is_one_file = len(sources) == 1 and not os.path.isdir(sources[0])
    is_one_file &= not arguments.has("--files-from")
    return is_one_file and not (target.endswith("/") or os.path.isdir(target))


def is_relative(arguments: Arguments) -> bool:
    return arguments.last_of("-R", "--relative", "--no-R", "--no-relative") in ("-R", "--relative")


def split_source(source: bytes, arguments: Arguments) -> tuple[bytes, bytes]:
    """The directory from which rsync names the files of a source, and the source's own name."""
    if arguments.has("--files-from"):
        return source, b""
    if is_relative(arguments):
        top, marker, name = source.partition(b"/./")
        if marker:
            return top or b"/", name
        return b"/" if source.startswith(b"/") else b".", source.lstrip(b"/")

    directory, name = os.path.split(source)
    return (source, b"") if name in (b"", b".", b"..") else (directory or b".", name)


def lists_of(arguments: Arguments) -> Iterator[tuple[Option, str]]:
    """The options that name a file of names or rules, each with that file's path."""
    for option in arguments.options:
        if option.name in _LISTS and option.value:
            yield option, option.value
        elif option.name in ("-f", "--filter") and (
            merge := _MERGE_RULE.fullmatch(option.value or "")
        ):
            yield option, merge[1]


def resolve_links(arguments: Arguments) -> None:
    """Replace root's links in the paths whose links rsync checks."""
    if arguments.has("--server", "--daemon"):
        return

    files = [(each, each.value) for each in arguments.options if each.name in _FILES and each.value]
    for option, path in [*lists_of(arguments), *files]:
        if path != "-":
            arguments.replace_end(option, path, resolved(path) or path)

    # rsync ignores the rule files behind a link that it refuses. Then it had better write nothing.
    if _may_read_rules_in_sources(arguments) and not _resolve_sources(arguments):
        return

    has_destination = len(arguments.operands) > (0 if arguments.has("--read-batch") else 1)
    if has_destination and not is_remote(arguments.operands[-1]):
        _resolve_for_receiver(arguments)


def _may_read_rules_in_sources(arguments: Arguments) -> bool:
    rules = [each.value or "" for each in arguments.options if each.name in ("-f", "--filter")]
    merges = any(rule.startswith(_MERGING) for rule in rules)
    return merges or arguments.has("-F", "-C", "--cvs-exclude")


def _resolve_sources(arguments: Arguments) -> bool:
    """Replace root's links before the names that rsync sends. False if one of those is a link."""
    follows_last = arguments.has("-L", "--copy-links", "-k", "--copy-dirlinks")
    is_complete = True
    for index, typed in enumerate(arguments.operands[:-1]):
        top = os.fsdecode(split_source(os.fsencode(typed), arguments)[0])
        source = typed.replace(top, resolved(top) or top, 1)
        arguments.replace_operand(index, source)

        entered = source if follows_last and os.path.isdir(source) else os.path.dirname(source)
        is_complete &= resolved(entered) in (entered, None)
    return is_complete


def _resolve_for_receiver(arguments: Arguments) -> None:
    target = arguments.operands[-1]
    for option in arguments.options:
        if option.name in (*_DIRECTORIES, _PARTIAL_DIRECTORY) and (path := option.value):
            is_from_target = option.name in _DIRECTORIES and not is_renamed(arguments)
            if os.path.isabs(path) or is_from_target:
                arguments.replace_end(option, path, resolved(path, target) or path)

    # rsync replaces a destination that is a link to anything but a directory.
    directory = target if os.path.isdir(target) else os.path.dirname(target.rstrip("/"))
    if (real := resolved(directory)) not in (None, directory):
        arguments.replace_operand(-1, f"{real}{target.removeprefix(directory)}")


def resolved(path: str, start: str = ".") -> str | None:
    """A path to the same place without the links of root that rsync would refuse.

    It is the path itself if that has none, and None if it has a stranger's link. What follows the
    last replaced link stays as it is. ``start``: the directory from which a relative path counts.
    """
    passed = "/" if os.path.isabs(path) else os.path.realpath(start)
    names, links = path.split("/"), 0
    while names and links <= _LINKS_MAX:
        entry = os.path.normpath(os.path.join(passed, names.pop(0)))
        if not (os.path.islink(entry) and os.path.exists(entry)):
            passed = entry
            continue

        target, is_followed_by_rsync = _read_trusted_link(entry)
        if not target:
            return None
        names[:0] = (name for name in target.split("/") if name != ".")  # it has a meaning for -R
        links += 1
        passed = "/" if os.path.isabs(target) else passed
        if not is_followed_by_rsync:
            path = f"{passed.rstrip('/')}/{'/'.join(names).lstrip('/')}"
    return path


def _read_trusted_link(path: str) -> tuple[str, bool]:
    """The target of a link of root or the user, or else ""; and whether rsync sees that owner.

    One descriptor gives both the owner and the target, since a stranger could swap the link.
    """
    with suppress(OSError):
        fd = os.open(path, O_PATH | os.O_NOFOLLOW)
        try:
            is_seen = os.fstat(fd).st_uid in (0, os.geteuid())
            if is_seen or belongs_to_root(fd):
                return os.readlink("", dir_fd=fd), is_seen
        finally:
            os.close(fd)
    return "", False
