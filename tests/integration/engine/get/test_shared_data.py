"""The wheel's description, and its man page and completion scripts with real programs."""

import os
import pty
import re
import shlex
import subprocess
import zipfile
from contextlib import suppress

import pytest
import typer.main

from swarmcache.engine.commands.app import build_app
from testbed.box import wait_until
from tests.support.local_daemons import COMMAND, PATIENCE_S
from tests.support.tools import installed
from tests.support.wheel import build_wheel

pytestmark = pytest.mark.slow

# The options that skip start-up files, and the line of docs/start/install.md that activates
# completion.
SHELLS = {
    "bash": ("--norc", "source {}/share/bash-completion/completions/swarmcache"),
    "zsh": ("-f", "fpath+=({}/share/zsh/site-functions); autoload -U compinit; compinit -u"),
    "fish": ("--no-config", "source {}/share/fish/vendor_completions.d/swarmcache.fish"),
}
# What is typed before Tab, and the arguments that the command then gets.
TYPED = {
    "stat": "status",
    "get my\\ data.hdf --stri": "get|my data.hdf|--strict",
    "daemon --listen head:1 --log-level=w": "daemon|--listen|head:1|--log-level=warning",
    "get my": "get|my data.hdf",
    "status --config=./sett": "status|--config=./settings.toml",
    "run -- swarmcac": "run|--|swarmcache",
}


@pytest.fixture(scope="module")
def prefix(tmp_path_factory):
    """The wheel's data as pip installs it, and a command that completes or logs its arguments."""
    directory = tmp_path_factory.mktemp("wheel")
    with zipfile.ZipFile(build_wheel(directory)) as wheel:
        wheel.extractall(directory, [name for name in wheel.namelist() if "swarmcache-" in name])
    (prefix,) = directory.glob("*.data/data")
    (prefix / "bin").mkdir()
    (prefix / "bin/swarmcache").write_text(
        f'#!/bin/sh\n[ "$1" = __complete ] && exec {shlex.join(COMMAND)} "$@"\n'
        "IFS='|'; echo \"$*\" >> ~/log\n"
    )
    (prefix / "bin/swarmcache").chmod(0o755)
    return prefix


def test_the_description_has_no_link_that_a_package_index_would_break(prefix):
    (metadata,) = prefix.parents[1].glob("*.dist-info/METADATA")
    description = metadata.read_text("utf-8")

    assert "(`docs/start/tutorial.md`)" in description
    assert re.findall(r'(?:\]\(|\b(?:href|src|srcset)=")(?!\w+:|#)\S*', description) == []


def test_man_finds_a_page_with_every_command_and_option(prefix):
    env = {"PATH": f"{prefix}/bin:{os.defpath}", "MANWIDTH": "80"}
    words = [installed("man"), "--warnings", "swarmcache"]
    done = subprocess.run(words, env=env, capture_output=True, text=True, check=True)

    assert done.stderr == ""
    assert max(map(len, done.stdout.splitlines())) <= 80
    for name, command in typer.main.get_command(build_app()).commands.items():
        section = done.stdout.partition(f"\n   {name}\n")[2]
        assert section.split()[:2] == ["swarmcache", name]
        flags = [flag for each in command.params for flag in each.opts if flag.startswith("-")]
        assert [flag for flag in flags if flag not in section] == []


@pytest.mark.parametrize("shell", SHELLS)
def test_tab_completes_commands_options_and_paths(prefix, tmp_path, shell):
    option, activation = SHELLS[shell]
    for name in ("my data.hdf", "settings.toml", "log"):
        (tmp_path / name).touch()
    env = {"PATH": f"{prefix}/bin:{os.defpath}", "HOME": str(tmp_path), "TERM": "dumb"}
    words = ["setsid", "--ctty", installed(shell), option, "-i"]
    ours, theirs = pty.openpty()
    os.set_blocking(ours, False)

    def enter(line):
        """Type a line that runs the command, and return the arguments that it got."""
        log = tmp_path / "log"
        log.write_text("")
        os.write(ours, f"{line}\r".encode())

        def logged():
            with suppress(BlockingIOError):
                os.read(ours, 1 << 16)  # or the shell would block
            return log.read_text().endswith("\n")

        wait_until(logged, PATIENCE_S, line)
        return log.read_text().strip()

    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    with (
        open(ours, "rb"),
        open(theirs, "wb"),
        subprocess.Popen(words, cwd=tmp_path, env=env, **streams) as process,
    ):
        try:
            enter(f"{activation.format(shlex.quote(str(prefix)))}; swarmcache ready")
            assert {typed: enter(f"swarmcache {typed}\t") for typed in TYPED} == TYPED
        finally:
            process.kill()
