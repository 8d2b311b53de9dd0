"""A TCP relay on loopback that records what passes, and can damage the server's stream once."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

# What becomes of two consecutive records. After "closed" the connection ends.
DAMAGES = {
    "flipped": lambda a, b: a[:-1] + bytes([a[-1] ^ 1]) + b,
    "repeated": lambda a, b: a + a + b,
    "reordered": lambda a, b: b + a,
    "dropped": lambda a, b: b + b,
    "cut": lambda a, b: a[:-5] + b + bytes(5),
    "closed": lambda a, b: a[:-5],
}


class Relay:
    """``address`` leads to ``target`` for the duration of the block."""

    def __init__(self, target, address=("127.0.0.1", 0)):
        self._target = target
        self._listener = socket.create_server(address)
        self.address = self._listener.getsockname()
        self.pending = None
        self._lock = threading.Lock()
        self._streams, self._sockets, self._threads = [], [], []

    def __enter__(self):
        self._accepting = threading.Thread(target=self._accept)
        self._accepting.start()
        return self

    def __exit__(self, *_):
        _shut_down(self._listener)
        self._accepting.join()
        _shut_down(*self._sockets)
        for thread in self._threads:
            thread.join()
        for sock in (self._listener, *self._sockets):
            sock.close()

    def saw(self, marker):
        return any(marker in stream for stream in self._streams)

    def damage(self, name, offset_bytes, record_bytes):
        """Damage the first server's stream that gets beyond this offset, there or at once."""
        self.pending = name, offset_bytes, record_bytes

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets += [client, server := socket.socket()]
                server.connect_ex(self._target)
                for ends in ((client, server, False), (server, client, True)):
                    ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._threads.append(threading.Thread(target=self._copy, args=ends))
                    self._threads[-1].start()

    def _copy(self, source, destination, from_server):
        self._streams.append(seen := bytearray())
        with suppress(OSError):
            while data := source.recv(1 << 16):
                name = None
                with self._lock:
                    if from_server and self.pending and len(seen) + len(data) > self.pending[1]:
                        (name, offset, size), self.pending = self.pending, None
                if name:
                    at = max(offset - len(seen), 0)
                    if (lacking := at + 2 * size - len(data)) > 0:
                        destination.sendall(data[:at])
                        seen += data[:at]
                        data, at = data[at:] + source.recv(lacking, socket.MSG_WAITALL), 0
                    first, second = data[at:][:size], data[at + size :][:size]
                    rest = b"" if name == "closed" else data[at + 2 * size :]
                    data = data[:at] + DAMAGES[name](first, second) + rest
                seen += data
                destination.sendall(data)
                if name == "closed":
                    break
        with suppress(OSError):
            destination.shutdown(socket.SHUT_WR)


def _shut_down(*sockets):
    for sock in sockets:
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
