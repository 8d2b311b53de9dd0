"""The command of a generated job: a program that carries out one step per line of its input.

A line is a JSON list of a function's name and its arguments, and the reply is the function's
result. The same program runs with and without swarmcache, and needs only the standard library.
"""

import contextlib
import errno
import json
import os
import stat
import sys
import time

# The mtime of the tree before the job. Only mtimes of about this age are equal in both trees.
OLD_S = 1_500_000_000
# How much of each end of a file stands for its content. Other tests check whole transfers.
END_BYTES = 512
# Long enough that the rename has a later timestamp than the write, even with a coarse clock.
PAUSE_S = 0.02
COMMAND_MAX_S = 100


def content_of(path):
    """What a reader finds at a path: the size and words of a file, or else one word."""
    try:
        with open(path, "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            data = file.read(END_BYTES)
            if size > END_BYTES:
                file.seek(max(END_BYTES, size - END_BYTES))
                data += file.read()
    except IsADirectoryError:
        return "directory"
    except (FileNotFoundError, NotADirectoryError):
        return "dangling" if os.path.islink(path) else "missing"
    except OSError as error:
        return errno.errorcode[error.errno]

    words = data.replace(b"\0", b" ").replace(b"#", b" ").decode("ascii", "replace").split()
    return f"{size} bytes: {' '.join(words)}"


def read(path):
    return {"content": content_of(path)}


def describe(path):
    """The content, and whether the entry itself is a symbolic link."""
    return {"content": content_of(path), "link": os.path.islink(path)}


def rights(path):
    """The mode and group of what a path leads to; nothing if that does not exist."""
    try:
        found = os.stat(path)
    except OSError:
        return {}
    return {"mode": f"{stat.S_IMODE(found.st_mode):o}", "group": found.st_gid}


def status(path):
    outcome = read(path) | rights(path)
    if os.path.isfile(path):
        found = os.stat(path)
        outcome["mtime"] = found.st_mtime if found.st_mtime < OLD_S + 1e6 else "recent"
        outcome["links"] = found.st_nlink
    return outcome


def resolve(path, directory):
    """Also where the path leads, relative to where ``directory`` leads."""
    relative = os.path.relpath(os.path.realpath(path), os.path.realpath(directory))
    leaves = relative.startswith("../../") or not os.path.exists(path)
    return read(path) | {"resolved": "elsewhere" if leaves else relative}


def walk(directory):
    """Describe all entries below a directory, by relative path. Like find, it follows no links."""
    found = {"": read(directory)}
    for parent, directories, files in os.walk(directory):
        for name in (*directories, *files):
            path = f"{parent}/{name}"
            found[path[len(directory) :]] = describe(path)
    return found


def walk_with_rights(directory):
    return {name: entry | rights(directory + name) for name, entry in walk(directory).items()}


def copy_back(source, target):
    """Do what `rsync -a` does to the directories and unchanged files that both trees have.

    Return their relative paths.
    """
    names = [name for name in walk(source) if _is_unchanged(source + name, target + name)]
    for name in names:
        if rights(source + name) != rights(target + name):
            found = os.stat(source + name)
            os.chown(target + name, -1, found.st_gid if found.st_gid in _own_groups() else -1)
            os.chmod(target + name, stat.S_IMODE(found.st_mode))
    return names


def _own_groups():
    return (os.getegid(), *os.getgroups())


def _is_unchanged(copy, original):
    if os.path.realpath(original) != original or not os.path.exists(original):
        return False
    if os.path.isdir(original):
        return _is_real_directory(f"{copy}/.") and os.path.realpath(copy) != original
    return os.path.isfile(copy) and _summary(copy) == _summary(original)


def command(words):
    import subprocess

    done = subprocess.run(
        words, stdin=subprocess.DEVNULL, capture_output=True, timeout=COMMAND_MAX_S, check=False
    )
    return done.returncode, os.fsdecode(done.stdout), os.fsdecode(done.stderr)


def variable(name):
    return os.environ.get(name)


def real_path(path):
    return os.path.realpath(path)


def identity(path):
    """The device and inode of a file; None if there is none."""
    if not os.path.exists(path):
        return None
    status = os.stat(path)
    return [status.st_dev, status.st_ino]


def mount_points():
    with open("/proc/self/mountinfo") as mounts:
        return [line.split()[4] for line in mounts]


def mounts_of_removed_files():
    """The mount points at which a removed file or directory is mounted."""
    with open("/proc/self/mountinfo") as mounts:
        rows = [line.split() for line in mounts]
    return [row[4] for row in rows if row[3].endswith("//deleted")]


def enter(directory):
    os.chdir(directory)


def remove_all(path, fence):
    """Do what `rm -rf` does: follow no link, and go on after an error.

    ``fence``: the directory below which the path must lead.
    """
    _check_fence(path, fence)
    _remove_all(path)


def mirror(source, target, fence):
    """Do what `rsync -a --delete` does: make a directory equal to another, as far as it can.

    ``fence``: the directory below which the target must lead.
    """
    _check_fence(target, fence)
    _mirror(source, target)


def _check_fence(path, fence):
    if not os.path.realpath(path).startswith(f"{fence}/"):
        raise ValueError(f"{path} leads out of {fence}")


def _is_real_directory(path):
    return os.path.isdir(path) and not os.path.islink(path)


def _remove_all(path):
    with contextlib.suppress(OSError):
        if not _is_real_directory(path):
            os.unlink(path)
            return

        for name in os.listdir(path):
            _remove_all(f"{path}/{name}")
        os.rmdir(path)


def _mirror(source, target):
    if not _is_real_directory(source):
        _mirror_file(source, target)
        return

    if not _is_real_directory(target):
        _remove_all(target)
        os.mkdir(target)

    names = os.listdir(source)
    for name in set(os.listdir(target)).difference(names):
        _remove_all(f"{target}/{name}")
    for name in names:
        with contextlib.suppress(OSError):
            _mirror(f"{source}/{name}", f"{target}/{name}")


def _mirror_file(source, target):
    import shutil

    if os.path.lexists(target) and _summary(source) == _summary(target):
        return
    if _is_real_directory(target):
        _remove_all(target)

    temporary = f"{target}.part"
    try:
        shutil.copy2(source, temporary, follow_symlinks=False)
        os.rename(temporary, target)
    finally:
        _remove_all(temporary)


def _summary(path):
    """What a mirror compares: the text of a link, or else size and mtime."""
    if os.path.islink(path):
        return os.readlink(path)
    found = os.stat(path)
    return found.st_size, found.st_mtime_ns


def change(action, path, word, how):
    """Return the name of the error, if any, and the real path of what was changed."""
    directory, name = os.path.split(path)
    follows = action in ("write", "append")
    real = os.path.realpath(path) if follows else f"{os.path.realpath(directory)}/{name}"
    try:
        _change(action, path, f"# {word}\n".encode(), how)
    except OSError as error:
        return errno.errorcode[error.errno], real
    return None, real


def _change(action, path, line, how):
    match action:
        case "write" if "never-empty" in how and os.path.isfile(path):
            with open(os.open(path, os.O_WRONLY), "wb") as file:
                file.write(line)
                file.truncate()
        case "write" | "append":
            with open(path, "wb" if action == "write" else "ab") as file:
                file.write(line)
        case "replace":
            _replace(path, line, how)
        case "mkdir":
            os.mkdir(path)
        case "symlink":
            os.symlink(how[0], path)
        case "move":
            os.rename(path, f"{os.path.dirname(path)}/{how[0]}")
        case "remove":
            os.unlink(path)


def _replace(path, line, how):
    """Write a temporary file and rename it, as editors, rsync and checkpoint writers do."""
    former = os.stat(path) if os.path.isfile(path) else None
    temporary = f"{path}.part"
    with open(temporary, "xb") as file:
        file.write(line)
        if "same-size" in how and former and former.st_size > len(line):
            file.truncate(former.st_size)

    if "old-mtime" in how:
        os.utime(temporary, (OLD_S - 1000, OLD_S - 1000))
    if "same-mtime" in how and former:
        os.utime(temporary, ns=(former.st_atime_ns, former.st_mtime_ns))
    if "read-only" in how:
        os.chmod(temporary, 0o444)
    if "pause" in how:
        time.sleep(PAUSE_S)

    try:
        os.rename(temporary, path)
    except OSError:
        os.unlink(temporary)
        raise


def main():
    os.umask(0o022)
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps(globals()[function](*arguments)), flush=True)


if __name__ == "__main__":
    main()
