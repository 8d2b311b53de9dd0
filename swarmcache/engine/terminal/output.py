"""Formatting for terminals and JSON, and error handling for stdout.

A file name may contain any bytes. Tables escape unprintable characters, so that each file takes one
line and no name can inject terminal control sequences. In JSON, ``path`` is always valid text, and
``path_base64`` has the exact bytes if they are not UTF-8.
"""

from __future__ import annotations

import json
import os
import sys
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from swarmcache.engine.wire import json_output
from swarmcache.errors import LocalError
from swarmcache.system.console import EXIT_FAILED, abandon_stdout, printable, report

MINUTE_S, HOUR_S, DAY_S = 60, 3600, 86400


def print_line(text: str) -> None:
    """Print one line that has names from other users or hosts, whatever characters those have."""
    print(printable(text))


def shown_path(path: bytes) -> str:
    """Format a path on one line, with unambiguous escapes."""
    text = path.decode(errors="surrogateescape")
    if text.isprintable() and "\\" not in text:
        return text
    return "".join(map(_shown_character, text))


def _shown_character(character: str) -> str:
    if "\udc80" <= character <= "\udcff":  # a byte that is not UTF-8
        return f"\\x{ord(character) - 0xDC00:02x}"
    if character == "\\" or not character.isprintable():
        return character.encode("unicode_escape").decode()
    return character


def duration_text(duration_s: float) -> str:
    """Format a duration in one coarse unit: "59s", "3h", "20d"."""
    if duration_s < 2 * MINUTE_S:
        return f"{duration_s:.0f}s"
    if duration_s < 2 * HOUR_S:
        return f"{duration_s // MINUTE_S:.0f}m"
    if duration_s < 2 * DAY_S:
        return f"{duration_s // HOUR_S:.0f}h"
    return f"{duration_s // DAY_S:.0f}d"


def path_fields(path: bytes) -> json_output.PathKeys:
    fields: json_output.PathKeys = {"path": readable_path(path)}
    add_exact_path(fields, path)
    return fields


def add_exact_path(fields: json_output.PathKeys, path: bytes) -> None:
    """Add ``path_base64`` to a JSON object if its ``path`` differs from these bytes."""
    if fields["path"].encode() != path:
        fields["path_base64"] = b64encode(path).decode()


def readable_path(path: bytes) -> str:
    return path.decode(errors="replace")


class JsonArray:
    """Streams a JSON array to stdout, one element per line.

    The closing bracket is omitted if the ``with`` block raises, so that a truncated listing is not
    valid JSON.
    """

    def __init__(self) -> None:
        self._before = "[\n"

    def __enter__(self) -> JsonArray:
        return self

    def add(self, element: Mapping[str, object]) -> None:
        print(self._before, json.dumps(element, sort_keys=True), sep="", end="")
        self._before = ",\n"

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            print("[]" if self._before == "[\n" else "\n]")


@contextmanager
def printing() -> Iterator[None]:
    """Guard a block that prints. Raises LocalError if stdout is closed or cannot be written."""
    if sys.stdout is None:
        raise LocalError("cannot write the result: stdout is closed")
    # Escape characters that the locale cannot encode.
    sys.stdout.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
    try:
        yield
        sys.stdout.flush()
    except BrokenPipeError:
        raise  # typer exits silently
    except OSError as error:
        abandon_stdout()
        raise LocalError(f"cannot write the result: {error.strerror}") from error


class ExitStatus:
    """The exit code of a command that continues after errors with single files or nodes."""

    def __init__(self) -> None:
        self.code = 0

    def fail(self, text: str, path: bytes | None = None) -> None:
        """Report an error on stderr and make the command fail."""
        self.code = EXIT_FAILED
        report(text if path is None else f"{os.fsdecode(path)!r}: {text}")
