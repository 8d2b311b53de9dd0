"""A throw-away Linux guest with the kernel's NFS server and clients, and optionally systemd.

The guest is Debian's User Mode Linux: an ordinary process without a network device. It sees this
machine's files read-only under an overlay, so it runs the current code of the checkout, and nothing
that it does reaches the host. It needs Debian 12 on x86-64. ``tests/support/nfs.py`` has the
fixtures, and ``library.sh`` the functions that scripts can call.
"""

from __future__ import annotations

import itertools
import os
import platform
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from testbed.box import REPOSITORY, wait_until, without_progress

HERE = Path(__file__).resolve().parent
PACKAGES = Path(sys.prefix, "nfs-guest")
DISK_BYTES = 8 << 30  # sparse
# Each system call of the guest switches between two host processes, so Python starts in seconds.
TIMEOUT_S = 300.0


def missing() -> list[str]:
    """The reasons why this machine cannot run the guest; empty if it can."""
    if platform.machine() != "x86_64" or shutil.which("apt-get") is None:
        return ["User Mode Linux needs Debian on x86-64"]
    if shutil.which("cc") is None:
        return ["cc is not installed"]
    done = subprocess.run([HERE / "unpack.sh", PACKAGES], capture_output=True, check=False)
    return [f"cannot unpack the packages: {done.stderr.decode()}"] if done.returncode else []


class Job:
    """A script that was started in the guest."""

    def __init__(self, guest: Guest, directory: Path, script: str) -> None:
        self._guest = guest
        self._directory = directory
        self.script = script

    def _read(self, name: str) -> str:
        with suppress(FileNotFoundError):
            return os.fsdecode((self._directory / name).read_bytes())
        return ""

    @property
    def stdout(self) -> str:
        return self._read("stdout")

    @property
    def stderr(self) -> str:
        return without_progress(self._read("stderr"))

    @property
    def returncode(self) -> int | None:
        """None while it runs."""
        status = self._read("status")
        return int(status) if status.endswith("\n") else None

    def wait(self, timeout_s: float = TIMEOUT_S) -> Job:
        """Raises TimeoutError."""
        try:
            self._guest.wait_until(lambda: self.returncode is not None, timeout_s, self.script)
        except TimeoutError as error:
            error.add_note(f"stdout: {self.stdout}\nstderr: {self.stderr}")
            raise
        return self

    def output(self, timeout_s: float = TIMEOUT_S) -> str:
        """Wait, assert success, and return stdout without its last newline."""
        code = self.wait(timeout_s).returncode
        assert code == 0, f"exit code {code} of: {self.script}\n{self.stdout}\n{self.stderr}"
        return self.stdout.removesuffix("\n")


class Guest:
    """A context manager. The guest ends with it, or when this process dies."""

    def __init__(self, *, systemd: bool = False) -> None:
        self._systemd = systemd
        self._numbers = itertools.count()

    def __enter__(self) -> Guest:
        with ExitStack() as stack:
            temporary = tempfile.TemporaryDirectory(dir="/var/tmp", prefix="swarmcache-test-guest-")
            self._directory = Path(stack.enter_context(temporary))
            self._write_files()
            self._boot(stack)
            self.wait_until((self._directory / "ready").exists, TIMEOUT_S, "the guest to boot")
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def start(self, script: str) -> Job:
        """Run a script with ``bash -e`` as root, in the background."""
        name = str(next(self._numbers))
        directory = self._directory / "jobs" / name
        directory.mkdir(parents=True)
        (directory / "script").write_bytes(os.fsencode(script))
        os.write(self._commands, f"{name}\n".encode())
        return Job(self, directory, script)

    def run(self, script: str, timeout_s: float = TIMEOUT_S) -> str:
        """The stdout of a script that must succeed."""
        return self.start(script).output(timeout_s)

    def wait_until(self, condition, timeout_s: float, what: str) -> None:
        """Like ``box.wait_until``, but fails at once if the guest has crashed."""
        wait_until(lambda: condition() or self._kernel.poll() is not None, timeout_s, what)
        console = self._directory / "console"
        assert self._kernel.poll() is None, console.read_text(errors="replace")[-4000:]

    def _write_files(self) -> None:
        directory = self._directory
        directory.chmod(0o755)
        (directory / "mnt").mkdir()
        for script in HERE.glob("*.sh"):
            shutil.copy(script, directory)
        for source in HERE.glob("*.c"):
            library = directory / f"{source.stem}.so"
            subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
        reachable = [REPOSITORY, Path(sys.prefix), Path(sys.base_prefix).resolve()]
        (directory / "settings").write_text(
            f"packages={shlex.quote(str(PACKAGES / 'root'))}\n"
            f"bin={shlex.quote(str(Path(sys.executable).parent))}\n"
            f"reachable=({shlex.join(map(str, reachable))})\n"
            f"systemd={self._systemd:d}\n"
        )
        for disk in (directory / "export.img", directory / "local.img"):
            disk.touch()
            os.truncate(disk, DISK_BYTES)
            options = ["-q", "-O", "^has_journal", "-E", "nodiscard,lazy_itable_init=1"]
            subprocess.run(["mkfs.ext4", *options, disk], check=True)

    def _boot(self, stack: ExitStack) -> None:
        directory = self._directory
        theirs, self._commands = os.pipe()
        stack.callback(os.close, self._commands)
        stack.callback(os.close, theirs)
        # The guest has one processor, and switches between host processes are fastest on one core.
        core = Path("/proc/thread-self/stat").read_text().rpartition(")")[2].split()[36]
        # With SCHED_BATCH, a process that wakes the other is not preempted just before it sleeps.
        # All of the guest's host processes end with process 1 of this PID namespace.
        command = [
            *("setpriv", "--pdeathsig", "KILL", "taskset", "--cpu-list", core),
            *("chrt", "--batch", "0"),
            *("unshare", "--pid", "--fork", "--kill-child", "sh", "-c", '"$@"; exit', "sh"),
            *("env", f"LD_PRELOAD={directory}/xstate.so", PACKAGES / "root/usr/bin/linux.uml"),
            *("mem=2G", f"uml_dir={directory}", "umid=guest", f"init={directory}/init.sh"),
            *("root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro"),
            *(f"ubda={directory}/export.img", f"ubdb={directory}/local.img"),
            *("con=null", "ssl=null", "con0=null,fd:1", f"con1=fd:{theirs},null"),
        ]
        with open(directory / "console", "wb") as console:
            self._kernel = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env={"PATH": os.defpath, "TMPDIR": "/dev/shm"},  # for the guest's memory
                pass_fds=[theirs],
                start_new_session=True,
            )
        stack.callback(self._kernel.wait)
        stack.callback(self._kernel.send_signal, signal.SIGKILL)
