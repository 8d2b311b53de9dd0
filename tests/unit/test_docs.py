"""The reference pages match the code, and links between pages lead somewhere."""

import inspect
import re

import pytest
import typer

import swarmcache
from swarmcache.engine.commands.app import build_app
from tests.support.download_diagram import diagram
from tests.support.json_reference import OUTPUTS, undescribed
from tests.support.reference import DOCS, PAGES


@pytest.mark.parametrize("name", PAGES)
def test_a_generated_page_is_up_to_date(name):
    assert (DOCS / "reference" / name).read_text() == PAGES[name](), (
        "run: python -m tests.support.reference"
    )


def test_the_json_page_has_every_command_that_prints_json():
    commands = typer.main.get_command(build_app()).commands
    with_json = {
        name
        for name, command in commands.items()
        if any("--json" in parameter.opts for parameter in command.params)
    }

    assert with_json == {words.split()[0] for words in OUTPUTS}


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ({"node": "a", "size_bytes": 1}, []),
        ({"node": "a", "size_bytes": 1, "rack": ""}, ["[].rack is not described"]),
        ({"node": "a"}, ["[].size_bytes is missing"]),
        ({"node": "a", "size_bytes": True}, ["[].size_bytes has another type: True"]),
    ],
)
def test_output_that_differs_from_the_json_page_is_found(host, expected):
    assert list(undescribed([host], OUTPUTS["hosts"])) == expected


def test_the_diagram_of_a_download_is_up_to_date():
    page = (DOCS / "internals/torrents.md").read_text()

    assert f"```text\n{diagram()}\n```" in page, "see: python -m tests.support.download_diagram"


def test_the_files_to_read_first_exist():
    page = (DOCS / "internals/architecture.md").read_text()
    section = page.partition("### Where to begin")[2].partition("\n## ")[0]
    names = re.findall(r"(?m)^\| \d \| `(.+?)` \|", section)

    assert names
    assert [name for name in names if not (DOCS.parent / "swarmcache" / name).is_file()] == []


def exists_in_tests(file, function):
    path = DOCS.parent / "tests" / file
    return path.is_file() and (not function or f"def {function}(" in path.read_text())


def test_each_promise_names_tests_that_exist():
    page = (DOCS / "internals/promises.md").read_text()
    promises = re.findall(r"(?ms)^### (.*?)\n(.*?)(?=^#|\Z)", page)
    named = {title: re.findall(r"`([^`]+\.py)(?:::([^`]+))?`", text) for title, text in promises}

    assert named
    assert [title for title, tests in named.items() if not tests] == []
    assert [test for tests in named.values() for test in tests if not exists_in_tests(*test)] == []


def test_the_api_page_has_every_public_name_and_parameter():
    page = (DOCS / "reference/python-api.md").read_text()
    expected = []
    for name in swarmcache.__all__:
        value = getattr(swarmcache, name)
        parameters = inspect.signature(value).parameters if inspect.isfunction(value) else None
        expected.append(f"`{name}({', '.join(parameters)})`" if parameters else f"`{name}`")

    assert [each for each in expected if each not in page] == []


def test_the_readme_links_to_every_page():
    root = DOCS.parent
    readme = (root / "README.md").read_text().partition("## Documentation")[2]
    pages = [str(page.relative_to(root)) for page in DOCS.glob("**/*.md")]

    assert [page for page in pages if f"]({page})" not in readme] == []


def anchors(page):
    headings = re.findall(r"(?m)^#+ (.*)", page.read_text())
    return {re.sub(r"[^\w -]", "", each.lower()).replace(" ", "-") for each in headings}


def test_links_between_pages_resolve():
    root = DOCS.parent
    pages = [*root.glob("*.md"), *DOCS.glob("**/*.md"), *root.glob("tests/**/README.md")]
    links = [
        (page, page.parent / (target or page.name), anchor)
        for page in pages
        for target, anchor in re.findall(r"\]\(([\w./-]*)(?:#([\w-]+))?\)", page.read_text())
    ]

    assert links
    assert [
        (page.name, target.name, anchor)
        for page, target, anchor in links
        if not target.exists() or (anchor and anchor not in anchors(target))
    ] == []
