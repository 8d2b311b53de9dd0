"""Creates the entries of a job's tree on disk.

Each file starts with a line that no other file has. A large file is sparse, and ends with it too.
"""

import io
import os
import sys
import tarfile
import zlib
from pathlib import Path

from tests.generated_jobs.interpreter import OLD_S
from tests.generated_jobs.jobs import SERVER

PYTHON = Path(sys.executable).resolve()
SITE_PACKAGES = "lib/python{}.{}/site-packages".format(*sys.version_info)
ARCHIVE_FILES = ("a.txt", "sub/b.txt")
ARCHIVE_LINK = "latest"
ARCHIVE_DIRECTORY = "hollow"
# Under root, the user of the jobs is also in this group.
TEAM = 29_999
DIRECTORY_MODES = {"data": 0o2770, "package": 0o2775, "sub": 0o750}  # by name; others have 755


def build(tree, root, uid, *, of_team=False):
    """Create the entries below ``root``. ``uid`` is their owner, or None for the current user.

    ``of_team``: they do not belong to that owner's primary group.
    """
    (root / SERVER).mkdir(parents=True)
    for entry in tree:
        path = root / entry.name
        path.parent.mkdir(parents=True, exist_ok=True)
        _create(entry, path, root)

    for directory, _, files in os.walk(root):
        os.chmod(directory, DIRECTORY_MODES.get(os.path.basename(directory), 0o755))
        for path in (directory, *(f"{directory}/{file}" for file in files)):
            os.utime(path, (OLD_S, OLD_S), follow_symlinks=False)
            if uid is not None:
                os.chown(path, uid, TEAM if of_team else uid, follow_symlinks=False)


def _create(entry, path, root):
    match entry.kind:
        case "file":
            _write(path, entry.name, entry.size, entry.mode)
        case "directory":
            path.mkdir(exist_ok=True)
        case "link":
            path.symlink_to(f"{root}{entry.target}" if entry.target[0] == "/" else entry.target)
        case "hard-link" if (root / entry.target).exists():
            path.hardlink_to(root / entry.target)
        case "many":
            path.mkdir(exist_ok=True)
            for number in range(entry.size):
                _write(f"{path}/{number}.txt", f"{entry.name}/{number}", 16, 0o644)
        case "venv":
            _create_venv(path)
        case "script":
            path.write_text(f"#!{root}{entry.target}\n")
            path.chmod(0o755)
        case "archive":
            _create_archive(path)


def _first_line(name):
    return b"# old-%08x\n" % zlib.crc32(name.encode())


def _write(path, name, size, mode):
    line = _first_line(name)[:size]
    fd = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        os.write(fd, line.ljust(min(size, 2 * len(line)), b"\n"))
        if size > 2 * len(line):
            os.pwrite(fd, line, size - len(line))
        os.fchmod(fd, mode)
    finally:
        os.close(fd)


def _create_venv(path):
    """The least that Python and swarmcache take for a venv. No file has the venv's own path."""
    (path / SITE_PACKAGES).mkdir(parents=True, exist_ok=True)
    (path / "bin").mkdir()
    (path / "bin/python").symlink_to(PYTHON)
    (path / "bin/python3").symlink_to("python")
    (path / "lib64").symlink_to("lib")

    activate = 'VIRTUAL_ENV=$(cd "${BASH_SOURCE%/*}/.."; pwd)\n'
    activate += "export VIRTUAL_ENV PATH=$VIRTUAL_ENV/bin:$PATH\n"
    (path / "bin/activate").write_text(activate)

    settings = f"home = {PYTHON.parent}\ninclude-system-site-packages = false\n"
    (path / "pyvenv.cfg").write_text(settings + "version = {}.{}.{}\n".format(*sys.version_info))


def _create_archive(path):
    def member(name, **attributes):
        info = tarfile.TarInfo(name)
        for attribute, value in {"mtime": OLD_S, **attributes}.items():
            setattr(info, attribute, value)
        return info

    with tarfile.open(path, "w") as archive:
        for name, mode in zip(ARCHIVE_FILES, (0o644, 0o600), strict=True):
            line = _first_line(name)
            archive.addfile(member(name, size=len(line), mode=mode), io.BytesIO(line))
        archive.addfile(member(ARCHIVE_LINK, type=tarfile.SYMTYPE, linkname=ARCHIVE_FILES[0]))
        archive.addfile(member(ARCHIVE_DIRECTORY, type=tarfile.DIRTYPE, mode=0o755))
