"""Writes the lines of ``layout.py`` to stdout: appended, or in place of the previous ones."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterable

from rich.cells import chop_cells
from rich.color import ColorSystem
from rich.style import Style

from swarmcache.engine.terminal.layout import Line
from swarmcache.engine.terminal.output import printing

PIPE_COLUMNS = 200  # unless COLUMNS is set
HOME, CLEAR_LINE, CLEAR_BELOW = "\x1b[H", "\x1b[2K", "\x1b[J"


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
