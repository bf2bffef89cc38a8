"""The messages between a worker and its child processes. Each is its length in eight bytes, and then a pickle."""

from __future__ import annotations

import asyncio
import pickle
import socket
import struct
from typing import IO, Any, Final

__all__ = ["read_frame", "receive_frame", "to_frame"]

LENGTH: Final = struct.Struct("!Q")


def to_frame(message: object) -> bytes:
    """Return a message as it is sent."""
    data = pickle.dumps(message)
    return LENGTH.pack(len(data)) + data


def read_frame(file: IO[bytes]) -> Any:
    """Return the next message, or None if the other side has shut the connection down, even in the middle of one."""
    if len(header := file.read(LENGTH.size)) < LENGTH.size:
        return None
    [length] = LENGTH.unpack(header)
    return pickle.loads(data) if len(data := file.read(length)) == length else None


async def receive_frame(connection: socket.socket) -> Any:
    """Return the next message from a socket that does not block. Raises EOFError and OSError."""
    [length] = LENGTH.unpack(await _receive_bytes(connection, LENGTH.size))
    return pickle.loads(await _receive_bytes(connection, length))


async def _receive_bytes(connection: socket.socket, length: int) -> bytearray:
    data, loop = bytearray(), asyncio.get_running_loop()
    while len(data) < length:
        if not (part := await loop.sock_recv(connection, min(length - len(data), 1 << 18))):
            raise EOFError
        data += part
    return data
