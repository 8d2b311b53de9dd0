"""`run --prefetch` takes the words of a pattern, but never the command."""

import pytest

from swarmcache.commands.run.coordinator.arguments import with_repeated_paths


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, mode in {"b.tar": 0o644, "c.tar": 0o755, "sh": 0o644, "train": 0o644}.items():
        (tmp_path / name).touch(mode)
    (tmp_path / "job.sh").write_text("#!/bin/sh")
    (tmp_path / "job.sh").chmod(0o755)


def test_the_words_of_a_pattern_are_all_prefetched():
    words = "--env v --prefetch a.tar b.tar ./c.tar --keep-cache -- cat b.tar"

    result = " ".join(with_repeated_paths(words.split()))

    assert result == words.replace("b.tar ./c.tar", "--prefetch b.tar --prefetch ./c.tar")


def test_further_paths_may_be_missing():
    words = with_repeated_paths(["--prefetch", "/d/a", "/d/b.pt", "c.pt", "--", "job"])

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
    ],
)
def test_other_command_lines_keep_their_meaning(line):
    assert with_repeated_paths(line.split()) == line.split()
