"""Requests that are meant for a worker itself, and not for one of its keys. ``admin/handler.py`` answers them."""

from __future__ import annotations

from typing import Any

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.core.records.wire import ADMIN, Call, Reply

__all__ = ["ask_worker"]


async def ask_worker(caller: Caller, worker: str, request: msgspec.Struct, result: Any, seconds: float) -> Any:
    """Send a request to a worker, and return its answer as the type ``result``."""
    answer = await caller.ask(worker, Call(0, ADMIN, b"", 0, 0, seconds, msgspec.msgpack.encode(request)), seconds)
    assert isinstance(answer, Reply), "a request has one answer"
    return msgspec.msgpack.decode(answer.value, type=result)
