"""Two clients of a file system, with a tracker and daemons that belong to the suite alone."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from shlex import quote

from tests.file_systems.shell import Shell

# Runs in the shell that owns a node's servers. They and their files go with that shell.
_OWNER_OF_SERVERS = """
    local=$(mktemp -d --tmpdir swarmcache-test-XXXXXX) || exit
    trap 'kill $(jobs -p); wait; chmod -R u+rwX "$local"; rm -rf "$local"' EXIT
    chmod 711 "$local"
    serve() {
        : >"$local/log.$1"
        swarmcache "$@" --secret-file "$local/secret" </dev/null &>>"$local/log.$1" &
    }
    logged() {
        until grep -o "$2" "$local/log.$1"; do
            kill -0 $! 2>/dev/null || { cat "$local/log.$1"; return 1; }
            sleep 0.5
        done
    }
"""


@dataclass(frozen=True)
class Site:
    """Where the suite runs.

    ``launchers``: for each host, the command that runs a program there. ``users``: the two
    as whom root acts; none for an ordinary user. ``served``: a command that prints how many bytes
    of file data the server has sent.
    """

    parent: str
    launchers: dict[str, list[str]]
    program_directory: str
    users: list[str]
    served: str | None


class Client:
    """One node. ``user`` is the shell that does the work, and ``$local`` its local directory."""

    def __init__(self, site: Site, host: str, stack: ExitStack) -> None:
        self._site = site
        self.host = host
        self.directory = "/"  # where new shells begin

        self.servers = stack.enter_context(Shell(site.launchers[host], self._settings()))
        self.servers.tell(_OWNER_OF_SERVERS)
        self.local = self.servers.run('mkdir -m 700 "$local/work"; echo "$local"')
        if site.users:
            self.servers.run(f'chown {quote(site.users[0])} "$local/work"')

        self.user = stack.enter_context(self.shell())

    def shell(self, wrapper: str = "", *, as_other_user: bool = False) -> Shell:
        """A further shell, inside a ``wrapper`` command such as ``swarmcache run --``."""
        lines = [
            self._settings(),
            f"export local={quote(self.local)}/work SWARMCACHE_SOCKET={quote(self.local)}/socket",
            'export HOME="$local" XDG_CACHE_HOME="$local"',
        ]
        if self._site.users:
            user = quote(self._site.users[1 if as_other_user else 0])
            lines.append(f"exec setpriv --reuid={user} --regid=$(id -g {user}) --init-groups bash")

        lines.append(f"cd {quote(self.directory)} || exit")
        if wrapper:
            lines.append(f"exec {wrapper} bash")
        return Shell(self._site.launchers[self.host], "\n".join(lines))

    def run(self, script: str) -> str:
        return self.user.run(script)

    def enter(self, directory: str) -> None:
        self.directory = directory
        self.user.tell(f"cd {quote(directory)} || exit")

    def _settings(self) -> str:
        """Commands that keep all settings out, except those that name file servers."""
        kept = [name for name in os.environ if name.startswith("SWARMCACHE_FILE_SERVERS__")]
        return "\n".join(
            [
                "cd /; umask 022; unset ${!SWARMCACHE_*} ${!_SWARMCACHE_*}",
                f'export LC_ALL=C PATH={quote(self._site.program_directory)}:"$PATH"',
                "export SWARMCACHE_CONFIG=/dev/null SWARMCACHE_CACHE__MIN_FREE=0",
                # As in `run`. Otherwise a peer that needs 2 s to connect is bypassed.
                "export SWARMCACHE_GET__STALL=30s",
                *(f"export {name}={quote(os.environ[name])}" for name in kept),
            ]
        )


@dataclass(frozen=True)
class Pair:
    """The clients ``a`` and ``b``, and the suite's own directory on their file system."""

    site: Site
    a: Client
    b: Client
    directory: str
    fs_type: str

    def enter_new(self, name: str) -> None:
        """Move both clients into a new directory, which is closed to a squashed root."""
        path = f"{self.directory}/{name}"
        self.a.run(f"mkdir -m 700 {quote(path)}")
        self.a.enter(path)
        self.b.enter(path)

    def on_both(self, script: str) -> list[str]:
        """Run a script on both clients at once."""
        self.a.user.start(script)
        self.b.user.start(script)
        return [self.a.user.finish(), self.b.user.finish()]

    def logs(self) -> str:
        """The last lines of the tracker and the daemons."""
        script = 'tail --verbose --lines=8 "$local"/log.*'
        return "\n".join(client.servers.run(script) for client in (self.a, self.b))

    def sent_bytes(self) -> int:
        """The file data that has left the server, as it counts itself, or else the daemons."""
        if self.site.served:
            return int(subprocess.check_output(["bash", "-c", self.site.served]))

        statuses = map(json.loads, self.on_both("swarmcache status --json"))
        return sum(status["node"]["read_bytes"] for status in statuses)


@contextmanager
def started(site: Site) -> Iterator[Pair]:
    """Start the servers and create the directory; remove all afterwards. Raises Failure."""
    with ExitStack() as stack:
        a, b = (Client(site, host, stack) for host in site.launchers)

        directory = a.run(f"mktemp -d {quote(site.parent)}/swarmcache-test-XXXXXX")
        quoted = quote(directory)
        a.user.tell(f'made={quoted}; trap \'cd /; chmod -R u+rwX "$made"; rm -rf "$made"\' EXIT')
        if site.users:
            a.run(f"chmod 755 {quoted}")
        b.run(f"test -d {quoted} || {{ echo {quote(b.host)} does not see {quoted}; false; }}")
        fs_type = a.run(f"findmnt -n -o FSTYPE -T {quoted} | tail -n 1")

        _start_servers(a, b)
        yield Pair(site, a, b, directory, fs_type)


def _start_servers(a: Client, b: Client) -> None:
    secret = secrets.token_hex(32)
    addresses = {}
    for client, other in ((a, b), (b, a)):
        client.servers.run(f'umask 077; echo {secret} >"$local/secret"')
        addresses[client] = _address_of(client.host, other)

    a.servers.tell(f'serve tracker --listen {addresses[a]}:0 --state-dir "$local/tracker"')
    tracker = a.servers.run("logged tracker 'ready on .*'").split()[-1]

    for client, address in addresses.items():
        places = '--cache-dir "$local/cache" --socket "$local/socket"'
        client.servers.tell(f"serve daemon --listen {address}:0 --tracker {tracker} {places}")
    for client in addresses:
        client.servers.run("logged daemon 'connected to the tracker'")


def _address_of(host: str, seen_from: Client) -> str:
    """Ask the other client, since a host may resolve its own name to a loopback address."""
    script = f"getent ahosts {quote(host)} || {{ echo unknown host: {quote(host)}; false; }}"
    address = seen_from.run(script).split()[0]
    return f"[{address}]" if ":" in address else address
