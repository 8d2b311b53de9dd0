"""`run --prefetch` takes the words of a pattern, but never the command."""

import glob

import pytest

from swarmcache.run.commands.arguments import with_repeated_paths


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, mode in {"b.tar": 0o644, "c.tar": 0o755, "sh": 0o644, "train": 0o644}.items():
        (tmp_path / name).touch(mode)
    for name in ("job.sh", "d/a", "d/get.sh", "d/z", "e/data", "e/get.sh"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("#!/bin/sh")
        (tmp_path / name).chmod(0o755 if name.endswith(".sh") else 0o644)


def test_the_words_of_a_pattern_are_all_prefetched():
    words = "--env v --prefetch a.tar b.tar ./c.tar --keep-cache -- cat b.tar"

    result, executable = with_repeated_paths(words.split())

    assert " ".join(result) == words.replace("b.tar ./c.tar", "--prefetch b.tar --prefetch ./c.tar")
    assert executable is None


@pytest.mark.parametrize("option", ["--mount", "--prefetch", "--exclude", "--writable"])
@pytest.mark.parametrize("patterns", ["d/*", "e/*", "*", "*/*.sh", "b.tar d/* e/*", "*.tar"])
def test_a_program_among_the_matches_of_a_pattern_is_a_path(option, patterns):
    paths = [path for pattern in patterns.split() for path in sorted(glob.glob(pattern))]
    rest = ["--no-wait", "--", "cat"]

    words, _ = with_repeated_paths([option, *paths, *rest])

    assert words == [word for path in paths for word in (option, path)] + rest


def test_a_misspelt_command_does_not_make_a_match_the_program():
    words, _ = with_repeated_paths(["--mount", "d/a", "d/get.sh", "d/z", "--", "pyhton"])

    assert words.count("--mount") == 3


@pytest.mark.parametrize(
    ("line", "executable"),
    [
        ("--mount e/data e/get.sh -- cat", "e/get.sh"),
        ("--mount e/data --mount e/get.sh -- cat", None),
        ("--mount e/data -- e/get.sh -- cat", None),
        ("--env v --mount d e -- cat", None),
    ],
)
def test_an_executable_is_named_only_if_it_could_have_been_the_command(line, executable):
    assert with_repeated_paths(line.split())[1] == executable


def test_further_paths_may_be_missing():
    words, _ = with_repeated_paths(["--prefetch", "/d/a", "/d/b.pt", "c.pt", "--", "job"])

    assert words.count("--prefetch") == 3


@pytest.mark.parametrize(
    "line",
    [
        "--prefetch a.tar sh b.tar -- x",
        "--prefetch a.sh ./job.sh -- x",
        "--prefetch a.tar {D}/job -- x",
        "--prefetch a.tar -- b.tar -- x",
        "--env v --prefetch a.tar train -- x",
        "--data D=a.tar b.tar -- x",
        "sh --prefetch a.tar b.tar -- x",
        "--prefetch a.tar b.tar",
        "--prefetch --",
        "--mount d/a d/get.sh -- cat",
        "--mount d/a d/get.sh d/z --epochs 3 -- cat",
        "--mount d/a d/get.sh d/z -- --verbose",
        "--mount e/data e/get.sh -- no-program",
        "--mount d env -- cat",
        "--mount d --writable *.sh job.sh -- cat",
        "--env v.tar --writable *.py train.py -- x",
    ],
)
def test_other_command_lines_keep_their_meaning(line):
    assert with_repeated_paths(line.split()) == (line.split(), None)


@pytest.mark.parametrize("word", ["hf://org/model", "/nfs/images/1*.jpg"])
def test_a_hub_name_or_a_quoted_pattern_is_no_command(word):
    result, _ = with_repeated_paths(["--mount", "d", word, "--", "true"])

    assert result == ["--mount", "d", "--mount", word, "--", "true"]
