"""The progress bar. Import this lazily: rich is slow to load."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    ProgressColumn,
    Task,
    TextColumn,
    TimeRemainingColumn,
)
from rich.progress import Progress as RichProgress
from rich.table import Table
from rich.text import Text

from swarmcache.engine.terminal.tally import work_bytes
from swarmcache.values.quantities import rounded_size


class _RateColumn(ProgressColumn):
    """The transfer rate in binary units, like the sizes beside it. rich's own column is decimal."""

    def render(self, task: Task) -> Text:
        rate = task.finished_speed or task.speed
        return Text("?" if rate is None else f"{rounded_size(int(rate))}/s", "progress.data.speed")


class _TimeLeftColumn(TimeRemainingColumn):
    """The remaining time of the hidden task that counts work; see ``tally.py``."""

    def render(self, task: Task) -> Text:
        return super().render(task.fields["work"])


class TransferDisplay(RichProgress):
    """A bar on stderr with bytes, rate and remaining time, and a line of details below it.

    If the terminal disappears, the bar disables itself and the transfer continues.
    """

    def __init__(self, console: Console | None = None) -> None:
        super().__init__(
            TextColumn("{task.description}", markup=False),
            BarColumn(bar_width=None),
            DownloadColumn(binary_units=True),
            _RateColumn(),
            _TimeLeftColumn(),
            console=console or Console(stderr=True),
            transient=True,
            expand=True,
            redirect_stdout=False,  # stdout is reserved for paths
            redirect_stderr=False,
        )
        self._work = self.add_task("", total=None, visible=False)
        self._task = self.add_task("", total=None, more="", work=self.tasks[0])

    def show(
        self,
        what: str,
        done_bytes: int,
        total_bytes: int | None,
        more: str = "",
        done_files: int = 0,
        total_files: int = 0,
    ) -> None:
        """Draw the bar. The arguments are the fields of ``Figures``."""
        if self.finished and done_bytes < (total_bytes or 0):  # a further file, or the next phase
            self.reset(self._work)
            self.reset(self._task)

        total_work = None if total_bytes is None else work_bytes(total_bytes, total_files)
        self.update(self._work, completed=work_bytes(done_bytes, done_files), total=total_work)
        self.update(
            self._task, description=what, completed=done_bytes, total=total_bytes, more=more
        )
        self.start()

    def clear(self) -> None:
        """Erase the bar until the next ``show``."""
        self.stop()

    def start(self) -> None:
        with self._ignoring_lost_terminal():
            super().start()
            self.console.show_cursor()  # a command that is stuck at a file server never stops it

    def stop(self) -> None:
        with self._ignoring_lost_terminal():
            super().stop()

    @contextmanager
    def _ignoring_lost_terminal(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            self.disable = True
            sys.stderr = None  # otherwise the flush at exit fails too, giving exit code 120

    def make_tasks_table(self, tasks: Iterable[Task]) -> Table:
        tasks = [task for task in tasks if task.visible]
        table = Table.grid(expand=True)
        table.add_row(super().make_tasks_table(tasks))
        for task in tasks:
            table.add_row(Text(task.fields["more"], style="dim"))
        return table
