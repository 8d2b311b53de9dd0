"""The program that is a box's file server.

It starts one `sftp-server` per connection, and logs every read and write.
"""

from __future__ import annotations

import json
import os
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import BinaryIO

from testbed.box.availability import SFTP_SERVER
from testbed.box.file_server import SFTP_PORT
from testbed.box.hosts import NODES_MAX

# draft-ietf-secsh-filexfer-02, version 3 of SFTP, which OpenSSH speaks
SSH_FXP_OPEN, SSH_FXP_CLOSE, SSH_FXP_READ, SSH_FXP_WRITE = 3, 4, 5, 6
SSH_FXP_STATUS, SSH_FXP_HANDLE, SSH_FXP_DATA = 101, 102, 103
PACKET_MAX_BYTES = 1024 * 1024
# Limits the replies buffered in the socket, so that `answered_s` is close to the real send time.
UNSENT_MAX_BYTES = 64 * 1024
TCP_NOTSENT_LOWAT = 25  # not every Python has it in socket


class _Connection:
    """Proxies one node's SFTP connection and logs its reads and writes."""

    def __init__(self, client: socket.socket, host: str, journal: int, tally: int) -> None:
        self._client = client
        self._host = host
        self._journal = journal
        self._tally = tally
        self._server = subprocess.Popen(
            [SFTP_SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        # Pending requests by id: operation, time, path, offset, length.
        self._asked: dict[int, tuple[str, float, str, int, int]] = {}
        self._paths: dict[bytes, str] = {}

    def serve(self) -> None:
        """Serve until the node closes the connection."""
        answers = threading.Thread(target=self._pass_answers, daemon=True)
        answers.start()
        assert self._server.stdin is not None
        with self._client.makefile("rb") as requests:
            for packet in _packets(requests):
                self._note_request(packet, time.monotonic())
                os.write(self._tally, b".")
                _write_all(self._server.stdin.fileno(), packet)
        self._server.stdin.close()
        self._server.wait()
        answers.join()
        self._client.close()

    def _pass_answers(self) -> None:
        assert self._server.stdout is not None
        with os.fdopen(os.dup(self._server.stdout.fileno()), "rb", 256 * 1024) as answers:
            for packet in _packets(answers):
                # Record the handle before forwarding it: the next request may use it immediately.
                if packet[4] == SSH_FXP_HANDLE:
                    self._note_handle(packet)
                try:
                    self._send_answer(packet)
                except (ConnectionResetError, BrokenPipeError):
                    return  # the node disconnected; `serve` notices too

    def _send_answer(self, packet: bytes) -> None:
        """Send a reply, and log it before its last byte: the log then has all that a node has."""
        self._client.sendall(packet[:-1], socket.MSG_MORE)
        if packet[4] in (SSH_FXP_DATA, SSH_FXP_STATUS):
            self._note_answer(packet, time.monotonic())
        self._client.sendall(packet[-1:])

    def _note_request(self, packet: bytes, now_s: float) -> None:
        kind, request = packet[4], int.from_bytes(packet[5:9], "big")
        if kind == SSH_FXP_OPEN:
            path, _ = _string(packet, 9)
            self._asked[request] = ("open", now_s, os.fsdecode(path), 0, 0)
        elif kind in (SSH_FXP_READ, SSH_FXP_WRITE):
            handle, end = _string(packet, 9)
            offset, length = struct.unpack_from(">QI", packet, end)
            what = "read" if kind == SSH_FXP_READ else "write"
            self._asked[request] = (what, now_s, self._paths[handle], offset, length)

    def _note_handle(self, packet: bytes) -> None:
        opened = self._asked.pop(int.from_bytes(packet[5:9], "big"), None)
        if opened is not None:
            handle, _ = _string(packet, 9)
            self._paths[handle] = opened[2]

    def _note_answer(self, packet: bytes, now_s: float) -> None:
        """Log a read that returned data or a write that returned status 0."""
        asked = self._asked.pop(int.from_bytes(packet[5:9], "big"), None)
        if asked is None:
            return
        what, asked_s, path, offset, length = asked
        number = int.from_bytes(packet[9:13], "big")  # length of the data, or the status
        if packet[4] == SSH_FXP_DATA:
            length = number
        elif what != "write" or number != 0:
            return
        line = json.dumps([what, asked_s, now_s, self._host, path, offset, length])
        os.write(self._journal, line.encode("ascii") + b"\n")


def _packets(stream: BinaryIO) -> Iterator[bytes]:
    """Yield the SFTP packets of a stream, each with its length prefix."""
    while True:
        try:
            head = stream.read(4)
            size = int.from_bytes(head, "big")
            if len(head) < 4:
                return
            assert size <= PACKET_MAX_BYTES, f"SFTP packet of {size} bytes"
            body = stream.read(size)
        except ConnectionResetError:
            return
        if len(body) < size:
            return
        yield head + body


def _string(packet: bytes, start: int) -> tuple[bytes, int]:
    """Return the string at `start` and its end offset."""
    begin = start + 4
    end = begin + int.from_bytes(packet[start:begin], "big")
    return packet[begin:end], end


def _write_all(descriptor: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]


def _serve(address: str, journal_file: str, tally_file: str) -> None:
    """Accept connections from nodes until killed."""
    journal = os.open(journal_file, os.O_WRONLY | os.O_APPEND)
    tally = os.open(tally_file, os.O_WRONLY | os.O_APPEND)
    listener = socket.create_server((address, SFTP_PORT), backlog=NODES_MAX)
    print("file server ready", file=sys.stderr, flush=True)
    while True:
        client, (client_address, _) = listener.accept()
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_MAX_BYTES)
        name = socket.gethostbyaddr(client_address)[0]
        connection = _Connection(client, name, journal, tally)
        threading.Thread(target=connection.serve, daemon=True).start()


if __name__ == "__main__":
    _serve(*sys.argv[1:])
