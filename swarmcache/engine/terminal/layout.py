"""Writes paragraphs and tables for a terminal's width, without breaking a word across lines.

rich's tables are not used: they narrow every column instead of hiding some, and take seconds for
10,000 rows. All text is escaped here, because other users choose the names of files and mounts.
"""

from __future__ import annotations

import os
import shutil
import sys
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from rich.cells import cell_len, chop_cells
from rich.color import ColorSystem
from rich.style import Style

from swarmcache.engine.terminal.output import printing, shown_path

GAP = "  "
ELLIPSIS = "..."
HEADING, WARNING, ERROR = "bold", "yellow", "bold red"
PIPE_COLUMNS = 200  # unless COLUMNS is set
HOME, CLEAR_LINE, CLEAR_BELOW = "\x1b[H", "\x1b[2K", "\x1b[J"


class Line(NamedTuple):
    """One line of output. ``style`` is a style of rich."""

    text: str = ""
    style: str = ""


class Column(NamedTuple):
    """A column of a table, aligned right unless ``left``.

    An ``optional`` column is hidden if it does not fit, or is empty or zero in all rows.
    """

    heading: str
    left: bool = False
    optional: bool = False


class Row(NamedTuple):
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


class Screen:
    """Writes to stdout, whose size it reads once, when it is created.

    Redrawing changes no mode of the terminal, so a command may be stopped or killed at any time.
    """

    def __init__(self) -> None:
        self.is_terminal = sys.stdout is not None and sys.stdout.isatty()
        self.can_redraw = self.is_terminal and os.environ.get("TERM") != "dumb"
        fallback = (80 if self.is_terminal else PIPE_COLUMNS, 24)
        self.width, self.height = shutil.get_terminal_size(fallback)
        self._styled = self.can_redraw and not os.environ.get("NO_COLOR")

    def append(self, lines: Iterable[Line]) -> None:
        with printing():
            for line in lines:
                print(self._text(line))

    def redraw(self, lines: Iterable[Line]) -> None:
        """Replace the screen's content with as many lines as fit, without scrolling."""
        rows = [
            Line(part, line.style)
            for line in lines
            for part in chop_cells(line.text, self.width) or [""]
        ]
        rows_max = max(self.height - 1, 1)  # the cursor rests in the last row
        if len(rows) > rows_max:
            rows[rows_max - 1 :] = [Line(f"({len(rows) - rows_max + 1} more lines)")]
        with printing():
            text = "".join(f"{CLEAR_LINE}{self._text(row)}\n" for row in rows)
            print(HOME, text, CLEAR_BELOW, sep="", end="")

    def _text(self, line: Line) -> str:
        if not (self._styled and line.style):
            return line.text
        return Style.parse(line.style).render(line.text, color_system=ColorSystem.STANDARD)
