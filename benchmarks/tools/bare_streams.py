"""The baseline of ``pair``: parallel TCP streams that hash and write, and do nothing else.

    python -m benchmarks.tools.bare_streams serve HOST FILE
    python -m benchmarks.tools.bare_streams fetch HOST FILE SIZE_BYTES

Each stream moves one contiguous part with blocking ``sendfile``, ``recv_into``, BLAKE3 and
``pwrite``. ``fetch`` prints its elapsed and CPU seconds, without the start of the interpreter.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from blake3 import blake3

STREAMS = 4
PORT = 7400
PIECE_BYTES = 1 << 20
RANGE = struct.Struct("!QQ")


def serve(host: str, path: str) -> None:
    """Send the range that each connection asks for, until the process is terminated."""
    fd = os.open(path, os.O_RDONLY)

    def send(sock: socket.socket) -> None:
        with sock:
            offset, end = RANGE.unpack(sock.recv(RANGE.size, socket.MSG_WAITALL))
            while offset < end:
                offset += os.sendfile(sock.fileno(), fd, offset, end - offset)

    with socket.create_server((host, PORT)) as listener:
        print("ready", flush=True)
        while True:
            threading.Thread(target=send, args=(listener.accept()[0],)).start()


def fetch(host: str, path: str, size_bytes: int) -> None:
    """Receive a new file."""
    began_s, began_cpu_s = time.perf_counter(), time.process_time()
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)

    def receive(part: int) -> bytes:
        offset, end = (size_bytes * each // STREAMS for each in (part, part + 1))
        buffer, hasher = memoryview(bytearray(PIECE_BYTES)), blake3()
        with socket.create_connection((host, PORT)) as sock:
            sock.sendall(RANGE.pack(offset, end))
            while count := sock.recv_into(buffer, 0, socket.MSG_WAITALL):
                hasher.update(buffer[:count])
                offset += os.pwrite(fd, buffer[:count], offset)
        if offset != end:
            raise ConnectionError(f"stream {part} ended {end - offset} bytes early")
        return hasher.digest()

    with ThreadPoolExecutor(STREAMS) as threads:
        list(threads.map(receive, range(STREAMS)))
    print(time.perf_counter() - began_s, time.process_time() - began_cpu_s)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2], sys.argv[3])
    else:
        fetch(sys.argv[2], sys.argv[3], int(sys.argv[4]))
