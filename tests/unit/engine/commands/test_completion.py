"""The candidates of shell completion follow the typer application."""

import pytest
import typer.main

from swarmcache.engine.commands.app import build_app
from swarmcache.engine.commands.completion import complete


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("sta", ["start", "status"]),
        ("--v", ["--version"]),
        ("get --no-b", ["--no-bundle"]),
        ("get file --stri", ["--strict"]),
        ("stop ", ["--help", "-h"]),
        ("daemon --log-level ", ["debug", "error", "info", "warning"]),
        ("daemon --log-level=w", ["warning"]),
        ("daemon --listen ", []),
        ("get --timeout ", []),
        ("nonsense ", []),
        ("get ", "files"),
        ("get --strict ", "files"),
        ("get --timeout 5 ", "files"),
        ("get -- --stri", "files"),
        ("status --config ", "files"),
        ("status --config=", "files"),
        ("daemon --cache-dir ", "files"),
        ("run --prefetch ", "files"),
        ("run --hosts a -- ", "programs"),
        ("run --keep-cache sr", "programs"),
        ("run srun --h", "files"),
        ("cf -", "files"),
    ],
)
def test_the_last_word_is_completed_by_its_position(line, expected):
    completion = complete(line.split(" "))

    assert (sorted(completion.words) if completion.kind == "words" else completion.kind) == expected


@pytest.mark.slow
def test_every_command_and_option_is_offered():
    commands = typer.main.get_command(build_app()).commands

    assert list(complete([""]).words) == list(commands)
    assert complete(["rep"]).words == {"replicas": "List the files in the caches of all nodes"}
    for name, command in commands.items():
        options = {flag for each in command.params for flag in each.opts if flag.startswith("-")}
        assert options <= complete([name, "-"]).words.keys()
