"""Access to the fixtures, and the comparison that allows additions."""

import json

from tests.compat.releases import LISTED

# Its interfaces include those of all earlier releases.
LATEST = LISTED[-1].fixtures


def load(release, name):
    return json.loads((release / f"{name}.json").read_text())


def listing(top):
    """The small text files and the symbolic links below a directory, as JSON data."""
    return {
        str(path.relative_to(top)): (
            {"link": str(path.readlink())} if path.is_symlink() else {"text": path.read_text()}
        )
        for path in top.rglob("*")
        if path.is_symlink() or path.is_file()
    }


def restore(listed, top):
    """The reverse of ``listing``."""
    for name, entry in listed.items():
        (path := top / name).parent.mkdir(parents=True, exist_ok=True)
        if "link" in entry:
            path.symlink_to(entry["link"])
        else:
            path.write_text(entry["text"])


def differences(old, new, where=""):
    """What ``new`` has removed or changed. Additional dictionary keys are not differences."""
    if isinstance(old, dict) and isinstance(new, dict):
        found = [f"{where}/{key} is missing" for key in old if key not in new]
        for key in (key for key in old if key in new):
            found += differences(old[key], new[key], f"{where}/{key}")
        return found
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = enumerate(zip(old, new, strict=True))
        return [line for at, pair in pairs for line in differences(*pair, f"{where}/{at}")]
    same = old == new and isinstance(old, bool) == isinstance(new, bool)
    return [] if same else [f"{where} was {old!r}, is {new!r}"]
