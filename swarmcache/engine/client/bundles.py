"""Reads bundles, which are files that list one path per line, and writes the lists of their copies.

A line is a path of arbitrary bytes, ended by a newline (optional on the last line). A relative path
starts at the bundle's real directory. A line may name a directory. Bundles do not nest: one that
another bundle lists is treated as an ordinary file.

Blanks, quotes, ``~``, ``$`` and ``#`` are legal in names, so a line with them is first tried as it
stands. If no such file exists, it is a comment, a blank line, or a path as typed for a shell. Only
such lines cost a lookup on the file server.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress

from blake3 import blake3

from swarmcache.engine.client.files.source import is_directory, lexists, open_source
from swarmcache.engine.client.names import may_be_bundle
from swarmcache.engine.client.threads import side_by_side
from swarmcache.errors import SourceUnreadable, UsageError
from swarmcache.values.locations import BUCKET_SCHEME, RESULTS_DIRECTORY
from swarmcache.values.path_expansion import expand_path
from swarmcache.values.text_files import BYTE_ORDER_MARK, to_utf8

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

# A list of a million files has about 100 MB. A larger or binary file only happens to have the
# suffix, as git bundles do.
BUNDLE_MAX_BYTES = 256 << 20
LINE_MAX_BYTES = 4096  # linux/limits.h: PATH_MAX
LINES_MAX = 1 << 23  # as many as a directory may have entries
# A job can run for a week and open the list again near its end.
RESULT_AGE_MAX_S = 14 * 86400.0
DIGEST_BYTES = 12  # enough for one user's lists; the content is compared too
STEM_MAX_BYTES, SUFFIX_MAX_BYTES = 180, 40  # keeps names within NAME_MAX (255)
_SLASH, _DOLLAR, _CR = b"/$\r"  # as integers, for which tests on each line are faster
_QUOTES = (b'"', b"'")
_NO_BREAK_SPACE = "\xa0".encode()
# The first and last bytes of a line that may need cleaning.
_ODD_ENDS = frozenset(b" \t\r\"'~#" + _NO_BREAK_SPACE + BYTE_ORDER_MARK[:1])


class NoBundle(UsageError):
    """The file is not a list of paths; the message has the cause."""


def is_listed_path(line: bytes) -> bool:
    """Whether a parsed line is a path, rather than a comment or a blank line."""
    return line.startswith(b"/")


def read_if_bundle(path: bytes, wanted: bool | None) -> list[bytes] | None:
    """Like ``read_lines_if_bundle``, without comments and blank lines."""
    lines = read_lines_if_bundle(path, wanted)
    return None if lines is None else list(filter(is_listed_path, lines))


def read_lines_if_bundle(path: bytes, wanted: bool | None) -> list[bytes] | None:
    """Return the lines of a bundle, or None if the file is not one.

    ``wanted``: whether the user declared it a bundle. With None the suffix decides, and a file that
    is not a list of paths counts as an ordinary file. Raises SourceUnreadable, NoBundle.
    """
    if not may_be_bundle(path, wanted) or is_directory(path):
        return None
    try:
        return read_bundle(path)
    except NoBundle:
        if wanted:
            raise
        return None


def read_bundle(path: bytes) -> list[bytes]:
    """Return the absolute path of each line; comments and blank lines stay as they are.

    Raises SourceUnreadable, NoBundle.
    """
    source = open_source(path)
    try:
        if source.size_bytes > BUNDLE_MAX_BYTES:
            raise NoBundle(f"it is no list of paths: it has more than {BUNDLE_MAX_BYTES >> 20} MiB")
        with open(source.fd, "rb", closefd=False) as file:
            data = file.read(BUNDLE_MAX_BYTES)
    except OSError as error:
        raise SourceUnreadable(error.strerror or str(error)) from error
    finally:
        source.close()
    return parse_bundle(data, os.path.dirname(source.real_path))


def parse_bundle(
    data: bytes, directory: bytes, exists: Callable[[bytes], bool] = lexists
) -> list[bytes]:
    """Return the absolute path of each line; relative ones start at ``directory``.

    Comments and blank lines stay as they are. The paths need not exist. Raises NoBundle, or
    SourceUnreadable for too many lines or a URL.
    """
    data = to_utf8(data)
    if b"\0" in data:
        raise NoBundle("it is no list of paths: there is a NUL byte in it")
    if _count_lines(data) > LINES_MAX:  # it is a list, so it must not pass for an ordinary file
        raise SourceUnreadable(f"it has more than {LINES_MAX:,} lines: divide it")

    lines = data.removesuffix(b"\n").split(b"\n") if data else []
    if b"\n" in data and data.count(b"\r\n") == data.count(b"\n"):
        lines = [line.removesuffix(b"\r") for line in lines]
    if _CR in data and any(_CR in line for line in lines):
        lines = [each for line in lines for each in _split_at_cr(line, directory, exists)]
    if any(len(line) > LINE_MAX_BYTES for line in lines):
        raise NoBundle(f"it is no list of paths: a line has more than {LINE_MAX_BYTES} bytes")

    if BUCKET_SCHEME in data:
        _refuse_urls(lines, directory, exists)

    odd = list(filter(_may_need_cleaning, lines))
    paths = side_by_side(lambda line: _parse_line(line, directory, exists), odd)
    parsed = {b"": b"", **dict(zip(odd, paths, strict=True))}
    return [parsed[line] if line in parsed else _joined(directory, line) for line in lines]


def _refuse_urls(lines: list[bytes], directory: bytes, exists: Callable[[bytes], bool]) -> None:
    """Raise SourceUnreadable for an ``s3://`` URL. A local path of that spelling wins."""
    for number, line in enumerate(lines, 1):
        is_like_url = any(each.startswith(BUCKET_SCHEME) for each in _spellings(_stripped(line)))
        if is_like_url and not exists(_parse_line(line, directory, exists)):
            raise SourceUnreadable(
                f"line {number} is an s3:// URL, which a bundle cannot list",
                remedy="name the objects themselves, or their prefix with ?include=GLOB",
            )


def _count_lines(data: bytes) -> int:
    """The number of lines, each of which may end with LF, CR or both."""
    is_last_open = data[-1:] not in (b"", b"\n", b"\r")
    return data.count(b"\n") + data.count(b"\r") - data.count(b"\r\n") + is_last_open


def _may_need_cleaning(line: bytes) -> bool:
    return bool(line) and (line[0] in _ODD_ENDS or line[-1] in _ODD_ENDS or _DOLLAR in line)


def _joined(directory: bytes, line: bytes) -> bytes:
    return line if line[0] == _SLASH else os.path.join(directory, line)


def _split_at_cr(line: bytes, directory: bytes, exists: Callable[[bytes], bool]) -> list[bytes]:
    """Split a line at its carriage returns, unless a file has the whole line as its name."""
    if b"\r" not in line or exists(os.path.join(directory, line)):
        return [line]
    return line.rstrip(b"\r").split(b"\r")


def _parse_line(line: bytes, directory: bytes, exists: Callable[[bytes], bool]) -> bytes:
    """Turn a line into an absolute path; a comment or blank line stays as it is.

    The line is tried literally and then as each of its ``_spellings``. The result is the first path
    that exists, or else the last.
    """
    path = _joined(directory, line)
    # A byte order mark is left where bundles were concatenated.
    text = _stripped(line.removeprefix(BYTE_ORDER_MARK))
    if not text or text.startswith(b"#"):
        return path if exists(path) else line
    for spelling in _spellings(text):
        cleaned = os.path.join(directory, spelling)
        if cleaned != path and exists(path):
            break
        path = cleaned
    return path


def _stripped(line: bytes) -> bytes:
    return line.decode(errors="surrogateescape").strip(" \t\r\xa0").encode(errors="surrogateescape")


def _spellings(text: bytes) -> Iterator[bytes]:
    """Yield the text, then without its quotes, then with ``~`` and variables expanded."""
    yield text
    if len(text) > 2 and text[:1] == text[-1:] and text[:1] in _QUOTES:
        text = text[1:-1]
        yield text
    with suppress(ValueError):  # an unset variable stays in the name of the missing file
        expanded = os.fsencode(expand_path(os.fsdecode(text), os.environ, os.geteuid()))
        if b"\n" not in expanded:
            yield expanded


# --- the results ---------------------------------------------------------------------------------


def write_result(directory: bytes, name: bytes, lines: Sequence[bytes]) -> bytes:
    """Write a result list below the user's cache ``directory`` and return its path. Raises OSError.

    The file is named after the bundle's ``name`` and a digest of the content, so equal lists share
    a file. Its atime records the last request. Lists unused for ``RESULT_AGE_MAX_S`` are removed.
    """
    data = b"".join(line + b"\n" for line in lines)
    results = os.path.join(directory, os.fsencode(RESULTS_DIRECTORY))
    stem, suffix = os.path.splitext(name)
    digest = blake3(data).hexdigest(DIGEST_BYTES).encode()
    path = os.path.join(results, stem[:STEM_MAX_BYTES] + b"." + digest + suffix[-SUFFIX_MAX_BYTES:])
    if not _has(path, data):  # missing, or truncated by a power cut
        os.makedirs(results, mode=0o700, exist_ok=True)
        _put(path, data)
        _remove_old(results, time.time() - RESULT_AGE_MAX_S)
    return path


def _has(path: bytes, data: bytes) -> bool:
    """Whether a file has this content. If so, update its atime."""
    try:
        with open(path, "rb") as file:
            found = file.read(len(data) + 1) == data
            if found:
                os.utime(file.fileno(), ns=(time.time_ns(), os.stat(path).st_mtime_ns))
            return found
    except FileNotFoundError:
        return False


def _put(path: bytes, data: bytes) -> None:
    """Write a read-only file atomically, through a temporary name."""
    name = b"new-" + os.urandom(8).hex().encode()
    beside = os.path.join(os.path.dirname(path), name)
    fd = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o444)
    try:
        with open(fd, "wb") as file:
            file.write(data)
        os.replace(beside, path)
    except BaseException:
        os.unlink(beside)
        raise


def _remove_old(results: bytes, before_s: float) -> None:
    """Remove results and temporary files that were last used before ``before_s``."""
    with os.scandir(results) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):  # removed by another process of the user
                status = entry.stat(follow_symlinks=False)
                if max(status.st_atime, status.st_mtime) < before_s:
                    os.unlink(entry.path)
