"""The build hooks: one adds the man page to the wheel, and one adapts the README to an index.

The page's commands come from docs/reference/commands.md, which a test keeps equal to the help
texts. So a build neither imports swarmcache nor needs its dependencies.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

ESCAPES = str.maketrans({"\\": r"\e", "-": r"\-", "'": r"\(aq", "~": r"\(ti", "^": r"\(ha"})
# Both match only if the target is a path in the repository, not a URL or an anchor.
RELATIVE_PICTURE = re.compile(r"!\[[^\]]*\]\((?!\w+:)[^)]*\)\n*")
RELATIVE_LINK = re.compile(r"\[(?P<text>[^\]]*)\]\((?!\w+:)(?P<path>[^)#]+)[^)]*\)")


class ReadmeHook(MetadataHookInterface):
    """Makes the package's description from the README, whose relative links an index cannot follow.

    A link becomes its text and the file's path in the sdist. Pictures are left out.
    """

    def update(self, metadata: dict[str, Any]) -> None:
        text = Path(self.root, "README.md").read_text("utf-8")
        text = RELATIVE_PICTURE.sub("", text)
        text = RELATIVE_LINK.sub(link_as_text, text)
        metadata["readme"] = {"content-type": "text/markdown", "text": text}


def link_as_text(link: re.Match[str]) -> str:
    text, path = link["text"], link["path"]
    return f"`{path}`" if text.strip("`") == path else f"{text} (`{path}`)"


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
