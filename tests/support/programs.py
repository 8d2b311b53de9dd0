"""Scripts that stand in for programs, and a way to run one with few variables."""

import subprocess


def write_program(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return str(path)


def run(command, **environ):
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)


def stand_in(directory, name, script):
    """Create a program, and return the environment that finds it."""
    write_program(directory / name, f"#!/bin/sh\n{script}\n")
    return {"PATH": f"{directory}:/usr/bin:/bin", "SWARMCACHE_SOCKET": f"{directory}/no-daemon"}
