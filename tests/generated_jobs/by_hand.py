"""Makes shell scripts that stage by hand from a seed. They ignore every error, as many do.

A script gets its project in ``$1``. It only appends to its files, and each step's line has another
length, since rsync would skip a file with the same size and mtime.
"""

import random

from tests.generated_jobs.staging.generator import MANY_FILES

FILES = ("restart", "log", "out/frames", "out/a b[1]", "many/0")
NEW_FILES = ("result", "out/new", "fresh/result", "many/new")
STAGE_IN = ('cp -r "$1/." .', 'cp -a "$1/." .', 'rsync -a "$1/" .')
# What a script does to an earlier result before it copies the new one back.
BEFORE = (
    'mv "$1/{name}" "$1/{name}.old"',
    'ln "$1/{name}" "$1/{name}.old"',
    'cp -p "$1/{name}" "$1/{name}.old"',
    'rm -f "$1/{name}"',
)
ONE_BACK = (
    'cp "{name}" "$1/{name}"',
    'cp -pf "{name}" "$1/{name}"',
    'cp --backup=simple "{name}" "$1/{name}"',
    'cp --parents "{name}" "$1"',
    '/bin/cp -T "{name}" "$1/{name}"',
    'mv -f "{name}" "$1/{name}"',
    'rsync -qR "./{name}" "$1"',
    'rsync --inplace -t "{name}" "$1/{name}"',
    'echo "{name}" | rsync -a --files-from=- . "$1"',
    'rsync -a --files-from=<(echo "{name}") . "$1"',
    'swarmcache cp --no-register "{name}" "$1/{name}"',
)
ALL_BACK = (
    'cp -r * "$1"',
    'cp -a . "$1"',
    'cp -ru -t "$1" *',
    'rsync -a ./ "$1"',
    'rsync -ab --delete ./ "$1/"',
    'rsync -rt --exclude log * "$1"',
    'rm -rf "$1/out"; mv out "$1"',
    'mv "$1/out" "$1/out.old"; mv out "$1"',
    'swarmcache cp --no-register -r ./. "$1"',
)


def generate(seed):
    """The project's files with their contents, and the script."""
    rng = random.Random(seed)
    has_many = rng.random() < 0.2
    names = [name for name in FILES if has_many or not name.startswith("many/")]
    files = {name: f"old {name}\n" for name in [*names, "input", "log~"]}
    files |= {f"many/{number}": f"{number}\n" for number in range(1, MANY_FILES * has_many)}

    new = [name for name in NEW_FILES if has_many or not name.startswith("many/")]
    results = rng.sample(names, 3) + rng.sample(new, 1)
    lines = ['cd "$(mktemp -d)"', rng.choice(STAGE_IN), "mkdir fresh"]
    for step in range(rng.randint(1, 2)):
        lines += [f'echo "step {"+" * step} of {name}" >>"{name}"' for name in results]
        if rng.random() < 0.4:
            lines.append(rng.choice(BEFORE).format(name=results[0]))
        if rng.random() < 0.5:
            lines.append(rng.choice(ALL_BACK))
        else:
            lines += [rng.choice(ONE_BACK).format(name=name) for name in results]
    return files, "\n".join([*lines, 'rm -rf "$TMPDIR"/tmp.*', "exit 0"])
