"""What the planning of mounts has found that the user may have to be told."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Findings:
    """``Table`` fills these in, and never reads them. All paths are those of originals."""

    # Directories that are mounted whole, although the job may want to write there.
    crowded: set[bytes] = field(default_factory=set)
    # Those of them that are not software.
    crowded_data: set[bytes] = field(default_factory=set)
    # Directories that must be one mount, and cannot.
    unmountable: list[bytes] = field(default_factory=list)
    # Directories that stay originals, since the job has got no tree of its own for them; by cause.
    without_tree: dict[str, list[bytes]] = field(default_factory=dict)
    # The roots of which exclusions have left nothing.
    emptied: set[bytes] = field(default_factory=set)
    # Databases that stay originals, because each has a journal.
    databases: set[bytes] = field(default_factory=set)
    has_noexec_programs: bool = False
