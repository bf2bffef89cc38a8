"""The HTTP client of the comparisons with Restate."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

START_SECONDS = 120.0


class Http:
    """Posts over open connections to a Unix socket. A full client would take processor time from the server."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def post(self, path: str, header: str, body: str = "") -> Any:
        reader, writer = self._idle.pop() if self._idle else await asyncio.open_unix_connection(self._path)
        request = f"POST {path} HTTP/1.1\r\nhost: localhost\r\n{header}\r\ncontent-length: {len(body)}\r\n\r\n{body}"
        writer.write(request.encode())
        head = await reader.readuntil(b"\r\n\r\n")
        data = await reader.readexactly(int(head.lower().partition(b"content-length:")[2].split()[0]))
        self._idle.append((reader, writer))
        if not head.startswith(b"HTTP/1.1 2"):
            raise ConnectionError(f"the server answered {path} with {data!r}")
        return json.loads(data)


async def when_ready(request: Callable[[], Awaitable[Any]]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            await request()
            return
        await asyncio.sleep(0.2)
    await request()
