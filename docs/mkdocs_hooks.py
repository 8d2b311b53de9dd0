"""Makes the site from pages that are written to be read in the repository."""

import os
import re
from pathlib import Path

from mkdocs.structure.files import File

DOCS = Path(__file__).resolve().parent
# The pages that belong elsewhere in the repository, and their places in the site.
OUTSIDE = {
    DOCS.parent / "CHANGELOG.md": "reference/changelog.md",
    DOCS.parent / "CONTRIBUTING.md": "internals/contributing.md",
    DOCS.parent / "SECURITY.md": "concepts/threat-model.md",
    DOCS.parent / "tests/README.md": "internals/tests.md",
    DOCS.parent / "tests/compat/README.md": "internals/compatibility.md",
}
SOURCES = {place: source for source, place in OUTSIDE.items()}
LINK = re.compile(r"\[([^][]+)\]\(([\w./-]+\.md)")
# A search lists these pages after those that tell how to use swarmcache.
RANKED_LOW = ("internals/", "reference/changelog.md")


def place_of(source):
    return OUTSIDE.get(source.resolve()) or os.path.relpath(source, DOCS)


def on_files(files, config):
    for source, place in OUTSIDE.items():
        files.append(File.generated(config, place, abs_src_path=str(source)))


def on_page_content(html, page, **_):
    if page.file.src_uri.startswith(RANKED_LOW):
        page.meta["search"] = {"boost": 0.01}
    return html


def on_page_markdown(markdown, page, **_):
    """Correct the links from and to the pages of OUTSIDE."""
    place = Path(page.file.src_uri)
    directory = SOURCES.get(str(place), DOCS / place).parent

    def corrected(link):
        return f"[{link[1]}]({os.path.relpath(place_of(directory / link[2]), place.parent)}"

    return LINK.sub(corrected, markdown)
