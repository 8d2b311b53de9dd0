"""The build hook that adds the man page to the wheel.

The page's commands come from docs/reference/commands.md, which a test keeps equal to the help
texts. So a build neither imports swarmcache nor needs its dependencies.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ESCAPES = str.maketrans({"\\": r"\e", "-": r"\-", "'": r"\(aq", "~": r"\(ti", "^": r"\(ha"})


class ManPageHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        commands = "\n".join(roff_lines((root / "docs/reference/commands.md").read_text("utf-8")))
        template = (root / "share/swarmcache.1.in").read_text("utf-8")
        text = template.replace("@VERSION@", self.metadata.version).replace("@COMMANDS@", commands)
        self._directory = TemporaryDirectory()
        page = Path(self._directory.name, "swarmcache.1")
        page.write_text(text, "utf-8")
        build_data["shared_data"][str(page)] = "share/man/man1/swarmcache.1"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._directory.cleanup()


def roff_lines(markdown: str) -> Iterator[str]:
    """Convert the Markdown that tests/support/reference.py writes, block by block."""
    for block in re.split(r"\n\n+", markdown.strip()):
        lines = block.splitlines()
        if block.startswith(("# ", "<!--")):
            continue
        if block.startswith("## "):
            yield f".SS {roff_text(block.removeprefix('## '))}"
        elif block.startswith("|"):
            for row in lines[2:]:
                option, _, meaning = row[2:-2].partition(" | ")
                yield from (".TP", roff_text(option), roff_text(meaning))
        elif any(line.startswith(" ") for line in lines):  # a usage line or an example
            yield from (".PP", ".nf", *map(roff_text, lines), ".fi")
        else:
            yield from (".PP", *map(roff_text, lines))


def roff_text(text: str) -> str:
    """Escape a line, and set code in bold. The prefix keeps a leading dot from being a request."""
    return r"\&" + re.sub("`([^`]*)`", r"\\fB\1\\fR", text.translate(ESCAPES))
