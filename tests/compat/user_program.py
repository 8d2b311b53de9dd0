"""Stands in for a job's program: prints what each path holds, and whether it is a copy."""

import os
import sys


def kind(*paths):
    unmounted = (each for each in paths if not os.statvfs(each).f_flag & os.ST_RDONLY)
    in_source = (os.path.realpath(each).startswith(os.environ["NFS"]) for each in unmounted)
    return "original" if any(in_source) else "copy"


def read(path):
    with open(path) as file:
        return file.read().strip()


def show(paths):
    for path in paths:
        walked = os.walk(path, followlinks=True)
        files = sorted(f"{parent}/{name}" for parent, _, names in walked for name in names) or [
            path
        ]
        print(f"{kind(*files)}:", *map(read, files))


if __name__ == "__main__":
    if os.path.exists(package := f"{sys.prefix}/lib/package"):
        print("environment:", kind(package))
    show(each for each in sys.argv[1:] if not each.startswith("--"))
