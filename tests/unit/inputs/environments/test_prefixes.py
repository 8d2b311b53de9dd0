"""Relocated scripts whose interpreter has a long path, run by the real interpreters."""

import os
import subprocess

import pytest

from swarmcache.inputs.environments import prefixes
from swarmcache.inputs.environments.prefixes import Relocation
from tests.support.tools import installed

# The interpreter's argument, and a script that prints whether that took effect, and its own.
SCRIPTS = {
    "perl": ("-wT", 'print join("|", $^W && ${^TAINT}, $0, @ARGV), "\\n";'),
    "bash": ("-eu", 'case $- in *[Cf]*) ;; *e*u*) IFS="|"; echo "1|$0|$*";; esac'),
    "sh": ("-f", 'case $- in *C*) ;; *f*) IFS="|"; echo "1|$0|$*";; esac'),
}


def relocated(tmp_path, name):
    """A script, and an interpreter that announces itself."""
    real = installed(name)
    new, script = tmp_path / ("x" * 250), tmp_path / "a tool"
    (new / "bin").mkdir(parents=True)
    (new / "bin" / name).write_text(f'#!/bin/sh\necho own\nexec {real} "$@"\n')
    content = "#!/env/bin/{} {}\n{}\n".format(name, *SCRIPTS[name])
    script.write_bytes(Relocation([b"/env"], bytes(new)).text(content.encode()))
    for each in (script, new / "bin" / name):
        each.chmod(0o755)
    return script


def output(*command):
    done = subprocess.run(command, env={"PATH": os.defpath}, capture_output=True, check=True)
    assert done.stderr == b""
    return done.stdout.decode().splitlines()


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_gets_its_own_interpreter_and_all_arguments(tmp_path, name):
    script = relocated(tmp_path, name)

    assert output(script, "a b", "") == ["own", f"1|{script}|a b|"]


def test_a_shell_script_can_still_be_sourced(tmp_path):
    script = relocated(tmp_path, "bash")

    assert output("bash", "-euc", '. "$1" a; echo back', "me", script) == ["1|me|a", "back"]


def test_a_perl_script_can_still_be_given_to_another_perl(tmp_path):
    script = relocated(tmp_path, "perl")

    assert output("perl", "-T", script, "a") == [f"1|{script}|a"]


@pytest.mark.parametrize(
    ("release", "limit"),
    [("3.10.0-1160.el7", 127), ("5.0.21", 127), ("5.1.0", 255), ("5.14.0-70.el9", 255)],
)
def test_a_shebang_stays_as_long_as_the_kernel_reads_it(monkeypatch, release, limit):
    monkeypatch.setattr(prefixes, "SHEBANG_MAX_BYTES", prefixes.line_max_bytes(release))

    fits, too_long = (
        Relocation([b"/env"], b"/".ljust(length - len("#!/bin/bash"), b"x")).text(
            b"#!/env/bin/bash"
        )
        for length in (limit, limit + 1)
    )

    assert len(fits) == limit and fits.startswith(b"#!/xxx")
    assert too_long.startswith(b"#!/bin/sh ")


@pytest.mark.parametrize(
    ("program", "lost"),
    [(b"lua", True), (b"bash -fC", True), (b"bash", False), (b"Rscript", False)],
)
def test_it_is_known_which_scripts_depend_on_the_path_variable(program, lost):
    relocation, script = Relocation([b"/env"], b"/" + b"x" * 250), b"#!/env/bin/%s\n" % program

    assert relocation.loses_interpreter(script) == lost
    assert relocation.text(script).startswith(b"#!/usr/bin/env") == lost
