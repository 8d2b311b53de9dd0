"""Lays out paragraphs and tables for a terminal's width, without breaking a word across lines.

rich's tables are not used: they narrow every column instead of hiding some, and take seconds for
10,000 rows. All text is escaped here, because other users choose the names of files and mounts.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from rich.cells import cell_len

from swarmcache.engine.terminal.output import shown_path

GAP = "  "
ELLIPSIS = "..."
HEADING, WARNING, ERROR = "bold", "yellow", "bold red"


@dataclass(frozen=True, slots=True)
class Line:
    """One line of output. ``style`` is a style of rich."""

    text: str = ""
    style: str = ""


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a table, aligned right unless ``left``.

    An ``optional`` column is hidden if it does not fit, or is empty or zero in all rows.
    """

    heading: str
    left: bool = False
    optional: bool = False


@dataclass(frozen=True, slots=True)
class Row:
    cells: Sequence[object]  # None is an empty cell
    style: str = ""


def paragraph(text: str, width: int, style: str = "") -> Iterator[Line]:
    """Wrap text at spaces. A word that is longer than a line stays whole."""
    for line in textwrap.wrap(
        _escaped(text), width, subsequent_indent=GAP, break_long_words=False, break_on_hyphens=False
    ):
        yield Line(line, style)


def table(columns: Sequence[Column], rows: Sequence[Row], width: int) -> Iterator[Line]:
    """Align rows below their headings. Optional columns are hidden from the right.

    The first column has names. One that does not fit beside the required columns gets a line of its
    own, as in ``df``.
    """
    headings = [column.heading for column in columns]
    texts = [["" if cell is None else _escaped(str(cell)) for cell in row.cells] for row in rows]
    widths = [max(map(cell_len, cells)) for cells in zip(headings, *texts, strict=True)]

    # Room goes to the required columns first, then to the names, then to the optional columns.
    shown = [index for index in range(1, len(columns)) if not columns[index].optional]
    room = width - sum(len(GAP) + widths[index] for index in shown)
    name_widths = (cell_len(cells[0]) for cells in texts)
    widths[0] = max([len(headings[0]), *(each for each in name_widths if each <= room)])
    room -= widths[0]
    for index, column in enumerate(columns):
        if column.optional and any(cells[index] not in ("", "0") for cells in texts):
            room -= len(GAP) + widths[index]
            if room >= 0:
                shown.append(index)

    def aligned(cells: list[str], index: int) -> str:
        padding = " " * (widths[index] - cell_len(cells[index]))
        return cells[index] + padding if columns[index].left else padding + cells[index]

    shown = [0, *sorted(shown)]
    styles = [HEADING, *(row.style for row in rows)]
    for cells, style in zip([headings, *texts], styles, strict=True):
        if cell_len(cells[0]) > widths[0]:
            yield Line(shortened(cells[0], width), style)
            cells[0] = ""
        yield Line(GAP.join(aligned(cells, index) for index in shown).rstrip(), style)


def shortened(name: str, width: int) -> str:
    """Omit the middle of a name that is too wide: whole directories of a path, if that suffices."""
    if cell_len(name) <= width:
        return name
    room = width - len(ELLIPSIS)
    start = _beginning(name, room // 3)
    start = start[: start.rfind("/") + 1] or start
    end = _beginning(name[::-1], room - cell_len(start))[::-1]
    return start + ELLIPSIS + end[max(end.find("/"), 0) :]


def _beginning(text: str, width: int) -> str:
    """The longest start of a text that fits into this many terminal cells."""
    text = text[: max(width, 0)]
    while text and cell_len(text) > width:
        text = text[:-1]
    return text


def _escaped(text: str) -> str:
    return shown_path(text.encode(errors="replace"))
