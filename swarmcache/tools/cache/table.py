"""The text of ``swarmcache ls``. Rows are formatted singly, so that they can be streamed."""

from __future__ import annotations

from swarmcache.engine.terminal.layout import GAP, shortened
from swarmcache.engine.terminal.output import duration_text, shown_path
from swarmcache.engine.wire.local import CachedFile
from swarmcache.values.escapes import escape_controls
from swarmcache.values.units import rounded_size

# "cached by" is shown only if the daemon names the users.
FORMATS = {
    "size": ">10",
    "age": ">5",
    "used": ">5",
    "replicas": ">8",
    "state": "<10",
    "pinned by": "<10",
    "cached by": "<10",
}
TERMINAL_FORMATS = FORMATS | {"age": ">4", "used": ">4", "state": "<6"}
HIDDEN_FIRST = ("cached by", "pinned by", "replicas", "age")
PATH_MIN_COLUMNS = 48


class FileTable:
    """Formats cached files as rows. The ``first`` file decides which columns exist.

    ``width`` is the terminal's. With None, all columns and whole paths are shown.
    """

    def __init__(self, first: CachedFile, width: int | None) -> None:
        formats = FORMATS if width is None else TERMINAL_FORMATS
        self._width = width
        self._formats = {name: formats[name] for name in _cells(first)}
        for name in HIDDEN_FIRST:
            if width is not None and len(self._heading()) + PATH_MIN_COLUMNS > width:
                self._formats.pop(name, None)

    def heading(self) -> str:
        return self._heading() + "path"

    def row(self, file: CachedFile) -> str:
        """The line of one file. ``-`` means no pins, or an unknown replica count."""
        cells, path, kind = _cells(file), shown_path(file.path), _kind_text(file)
        kind += " (outdated)" if file.outdated else ""
        if file.pinned_by and "pinned by" not in self._formats and file.verified:
            cells["state"] = "pinned"
        start = self._aligned(cells)
        if self._width is not None:
            path = shortened(path, max(self._width - len(start + kind), PATH_MIN_COLUMNS // 3))
        return start + path + kind

    def _heading(self) -> str:
        return self._aligned({name: name for name in self._formats})

    def _aligned(self, cells: dict[str, str]) -> str:
        return "".join(format(cells[name], spec) + GAP for name, spec in self._formats.items())


def _cells(file: CachedFile) -> dict[str, str]:
    elsewhere, users = file.replicas_elsewhere, file.cached_by
    return {
        "size": rounded_size(file.size_bytes),
        "age": duration_text(file.age_s),
        "used": duration_text(file.idle_s),
        "replicas": "-" if elsewhere is None else str(elsewhere),
        "state": _state_text(file),
        "pinned by": _users_text(file.pinned_by),
        **({"cached by": _users_text(users)} if isinstance(users, list) else {}),
    }


def _users_text(names: list[str]) -> str:
    return escape_controls(",".join(names)) or "-"


def _kind_text(file: CachedFile) -> str:
    """What follows the path of a directory or an unpacked archive; empty for a plain file."""
    if file.files is None:
        return " (unpacked)" if file.unpacked else ""
    return f" (unpacked, {file.files} files)" if file.unpacked else f"/ ({file.files} files)"


def _state_text(file: CachedFile) -> str:
    if not file.verified:
        return "unverified"
    return "in use" if file.in_use else "idle"
