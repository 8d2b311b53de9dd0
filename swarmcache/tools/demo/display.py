"""The demo's progress display."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from rich.progress_bar import ProgressBar
from rich.table import Table

from swarmcache.values.units import rounded_size

PLAIN_LINE_S = 1.0


class Display:
    """Shows each node's progress: a live table on a terminal, otherwise a line per second."""

    def __init__(self, size_bytes: int, node_count: int) -> None:
        self._size_bytes = size_bytes
        self._sources = [(0, 0)] * node_count  # bytes from the file server, from other nodes
        self._next_line_s = 0.0
        self.print_line = _print_nothing

    def update(self, statuses: list[dict[str, Any]]) -> None:
        for number, status in enumerate(statuses):
            if status:
                from_file_server, from_nodes = byte_sources(status)
                self._sources[number] = (from_file_server, sum(from_nodes.values()))
        if time.monotonic() >= self._next_line_s:
            self._next_line_s = time.monotonic() + PLAIN_LINE_S
            parts = [f"node {n + 1} {self._percent(n)} %" for n in range(len(self._sources))]
            self.print_line("  " + ", ".join(parts))

    def _percent(self, index: int) -> int:
        return 100 * sum(self._sources[index]) // self._size_bytes if self._size_bytes else 100

    def table(self) -> Table:
        table = Table.grid(padding=(0, 2))
        for index, (from_file_server, from_nodes) in enumerate(self._sources):
            done_bytes = from_file_server + from_nodes
            table.add_row(
                f"  node {index + 1}",
                ProgressBar(total=max(1, self._size_bytes), completed=done_bytes, width=30),
                f"{self._percent(index):3} %",
                f"{rounded_size(from_nodes)} from nodes",
                f"{rounded_size(from_file_server)} from the file server",
            )
        return table


def _print_nothing(line: str) -> None:
    """Print nothing: a terminal shows the table instead."""


def byte_sources(status: Mapping[str, Any]) -> tuple[int, dict[str, int]]:
    """Return the bytes read from the file server, and those received from each peer address."""
    return int(status.get("read_bytes", 0)), dict(status.get("received_bytes", {}))
