"""Mutates the guards in a sandbox, and fails if a mutant passes their tests."""

import argparse
import os
import shutil
import sys
from contextlib import redirect_stdout
from functools import partial

from tests.mutation.guards import listed, named
from tests.mutation.sandbox import run_in_sandbox

INSIDE = "import sys; from tests.mutation.__main__ import _mutate; sys.exit(_mutate(sys.argv[1:]))"


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("names", nargs="*", help="promises, modules or functions; by default all")
    parser.add_argument("--list", action="store_true", help="only print the guards")
    options = parser.parse_args()
    for name in options.names:
        if not named(name):
            parser.error(f"{name} is not in the list; see --list")

    if options.list:
        for guards in _selected(options.names):
            print(f"{guards.promise}: {guards.module}: {', '.join(guards.functions)}")
        return 0

    if shutil.which("bwrap") is None:
        return "the sandbox needs bubblewrap; on Debian: apt-get install bubblewrap"
    return run_in_sandbox([sys.executable, "-c", INSIDE, *options.names])


def _selected(names):
    return [guards for name in names for guards in named(name)] or listed()


def _mutate(names):
    """Run the campaign. Only for the sandbox, since it rewrites source files."""
    import pytest

    from tests.mutation.campaign import Campaign

    selected = _selected(names)
    files = sorted({file for guards in selected for file in guards.test_files})
    options = ["--timeout=0", "--tb=line", "--basetemp=/tmp/tests"]
    options += ["-m", "not box and not as_root"]  # so that all users get the same verdicts

    # pytest captures the standard output, and its own report would mean nothing here.
    with open(os.dup(1), "w") as output, open(os.devnull, "w") as null, redirect_stdout(null):
        campaign = Campaign(selected, partial(print, file=output, flush=True))
        return pytest.main([*options, *files], plugins=[campaign])


if __name__ == "__main__":
    sys.exit(main())
