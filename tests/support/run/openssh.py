"""Real OpenSSH on one host of a site. Its server listens only in that host's network namespace."""

import os
import subprocess
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from testbed.box import Process
from testbed.slurm import TIMEOUT_S, UID, USER
from tests.support.tools import installed


class OpenSsh(NamedTuple):
    """`directory` has a program `ssh`, with which the site's user can log in."""

    directory: Path
    server: Process

    def login_count(self):
        return self.server.stderr.count("Accepted publickey")


@contextmanager
def openssh(site, host):
    sshd = installed("/usr/sbin/sshd")
    directory = site.shared / f"openssh-{os.urandom(4).hex()}"
    directory.mkdir()
    for key in ("host_key", "user_key"):
        command = [installed("ssh-keygen"), "-q", "-t", "ed25519", "-N", "", "-f", directory / key]
        subprocess.run(command, check=True)
    _write_client(directory, host)
    _write_server(directory, site, host)

    # The user's real account has no shell, so the server gets its own list of accounts.
    script = f"mount --bind {directory}/passwd /etc/passwd; mkdir -p -m 755 /run/sshd"
    script += f"; exec {sshd} -De -f {directory}/sshd_config"
    server = host.start(["unshare", "--mount", "sh", "-ec", script], env=site.env, log="sshd")
    try:
        server.wait_for_stderr("Server listening", TIMEOUT_S)
        yield OpenSsh(directory, server)
    finally:
        host.kill(server)


def _write_client(directory, host):
    os.chown(directory / "user_key", UID, UID)
    (directory / "known_hosts").write_text(
        f"{host.name} {(directory / 'host_key.pub').read_text()}"
    )
    (directory / "ssh_config").write_text(
        f"IdentityFile {directory}/user_key\n"
        f"UserKnownHostsFile {directory}/known_hosts\n"
        "KexAlgorithms curve25519-sha256\n"  # the default takes far more CPU time
        "BatchMode yes\n"
    )
    program = directory / "ssh"
    program.write_text(f'#!/bin/sh\nexec {installed("ssh")} -F {directory}/ssh_config "$@"\n')
    program.chmod(0o755)


def _write_server(directory, site, host):
    (directory / "passwd").write_text(
        "root:*:0:0::/root:/bin/false\n"
        "sshd:*:65533:65534::/run/sshd:/bin/false\n"
        f"{USER}:*:{UID}:{UID}::{site.shared}:/bin/bash\n"
    )
    (directory / "sshd_config").write_text(
        f"ListenAddress {host.address}\n"
        f"HostKey {directory}/host_key\n"
        f"AuthorizedKeysFile {directory}/user_key.pub\n"
        f"AllowUsers {USER}\n"
        f"SetEnv PATH={site.env['PATH']}\n"
        "AuthenticationMethods publickey\n"
        "StrictModes no\n"
        "PidFile none\n"
    )
