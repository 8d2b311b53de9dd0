"""A classic BPF filter that drops foreign datagrams in the kernel, and the kernel's drop counter.

The filter checks the size and the first byte and needs no privilege. It saves the daemon a wake-up
and a copy per foreign datagram. The receiver must still validate, since not every kernel accepts
filters.
"""

from __future__ import annotations

import ctypes
import socket
import struct

# linux/filter.h, linux/bpf_common.h, asm-generic/socket.h, linux/sock_diag.h
SO_ATTACH_FILTER = 26
_SO_MEMINFO = 55
_SK_MEMINFO_DROPS = 8
_LOAD_LENGTH = 0x80
_LOAD_BYTE_AT = 0x30
_IF_AT_LEAST = 0x35
_IF_MORE_THAN = 0x25
_RETURN = 0x06
_INSTRUCTION = struct.Struct("=HBBI")  # code, instructions to skip if true, if false, operand
# The filter of a UDP socket sees the UDP header first.
_UDP_HEADER_BYTES = 8
_WHOLE = 0xFFFFFFFF


def drop_others(sock: socket.socket, size_min: int, size_max: int, first_bytes: range) -> None:
    """Accept only payloads within this size range that start with one of ``first_bytes``. Raises
    OSError if the kernel refuses the filter."""
    # Each failed test jumps to the last instruction, which keeps no byte of the datagram.
    program = b"".join(
        [
            _INSTRUCTION.pack(_LOAD_LENGTH, 0, 0, 0),
            _INSTRUCTION.pack(_IF_AT_LEAST, 0, 5, _UDP_HEADER_BYTES + size_min),
            _INSTRUCTION.pack(_IF_MORE_THAN, 4, 0, _UDP_HEADER_BYTES + size_max),
            _INSTRUCTION.pack(_LOAD_BYTE_AT, 0, 0, _UDP_HEADER_BYTES),
            _INSTRUCTION.pack(_IF_AT_LEAST, 0, 2, first_bytes[0]),
            _INSTRUCTION.pack(_IF_MORE_THAN, 1, 0, first_bytes[-1]),
            _INSTRUCTION.pack(_RETURN, 0, 0, _WHOLE),
            _INSTRUCTION.pack(_RETURN, 0, 0, 0),
        ]
    )
    instructions = ctypes.create_string_buffer(program, len(program))
    count = len(program) // _INSTRUCTION.size
    fprog = struct.pack("@HP", count, ctypes.addressof(instructions))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, fprog)


def dropped(sock: socket.socket) -> int:
    """The number of datagrams dropped by the filter or by a full receive buffer, modulo 2**32; 0 if
    the kernel does not report it."""
    size_bytes = 4 * (_SK_MEMINFO_DROPS + 1)
    try:
        values = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, size_bytes)
    except OSError:  # older than Linux 4.12
        return 0
    if len(values) < size_bytes:
        return 0
    return int(struct.unpack_from("=I", values, 4 * _SK_MEMINFO_DROPS)[0])
