"""The findings of ``doctor`` and their text and JSON forms."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Any

from msgspec import Struct, field
from msgspec.structs import asdict

from swarmcache.engine.terminal.output import shown_path
from swarmcache.errors import SwarmcacheError

LISTED_MAX = 10  # names listed per finding; the rest are counted


class Finding(Struct, frozen=True):
    """A problem (``what``), its location and its remedy (``do``). The fields are JSON keys."""

    what: str
    where: str
    do: str


class NoInstallation(Finding, frozen=True):
    """The finding that no permanent daemon is set up, which is normal for users of ``run``.

    The text report shows it as a note. For programs, it counts in the exit code and the JSON.
    """


class Note(Struct, frozen=True):
    """Information that needs no action."""

    what: str
    where: str


class Caution(Note, frozen=True):
    """A warning about other nodes or jobs. Like any note, it does not change the exit code."""

    do: str


Found = Iterator[Finding | Note]


class Report(Struct):
    """The findings and notes of all checks."""

    findings: list[Finding] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)

    @property
    def cautions(self) -> list[Caution]:
        return [note for note in self.notes if isinstance(note, Caution)]

    def add(self, found: Iterable[Finding | Note]) -> None:
        for each in found:
            if isinstance(each, Finding):
                self.findings.append(each)
            else:
                self.notes.append(each)

    def as_dict(self) -> dict[str, Any]:
        """Return the document for ``--json``."""
        return {
            "wrong": [asdict(each) for each in self.findings],
            "notes": [asdict(each) for each in self.notes],
        }

    def lines(self) -> Iterator[str]:
        """Yield the lines of the text report."""
        for finding in self.findings:
            label = "note" if isinstance(finding, NoInstallation) else "wrong"
            yield f"{label}: {finding.what}"
            yield f"   in: {finding.where}"
            yield f"   do: {finding.do}"
        for caution in self.cautions:
            yield f"warning: {caution.what}"
            yield f"   in: {caution.where}"
            yield f"   do: {caution.do}"
        for note in self.notes:
            if not isinstance(note, Caution):
                yield f"note: {note.what}"
                yield f"   in: {note.where}"

        faults = [each for each in self.findings if not isinstance(each, NoInstallation)]
        if faults:
            yield f"wrong: {len(faults)} in all"
        elif self.findings:
            yield "no permanent daemon is set up, so the exit code is 1; run needs none"
        elif self.cautions:
            yield f"warnings: {len(self.cautions)} in all"
        else:
            yield "nothing is wrong"


def error_finding(
    error: SwarmcacheError, where: str, remedy: str = "investigate as root"
) -> Finding:
    """Report an error with its own remedy, or with ``remedy`` if it has none."""
    return Finding(error.problem, where, error.remedy or remedy)


def name_list(names: Iterable[str]) -> str:
    """Format the first names, escaped for a terminal, and the number of remaining ones."""
    ordered = sorted(names)
    shown = ", ".join(shown_path(os.fsencode(name)) for name in ordered[:LISTED_MAX])
    return f"{shown} and {len(ordered) - LISTED_MAX} more" if len(ordered) > LISTED_MAX else shown
