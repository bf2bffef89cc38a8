"""Lists the schedules that an app has made at run time. This needs neither a worker nor the app's code."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from quorate.app.admin.connection import Admin
from quorate.app.admin.readers import Reader
from quorate.app.admin.run_rows import describe_call, shorten_arguments
from quorate.app.core._core import slot_of
from quorate.app.core.records.head import decode_head
from quorate.app.schedules.records import SCHEDULES, ScheduleStatus, StoredSchedule, status_of
from quorate.app.state.store import Address
from quorate.app.workflows.operations.control import to_plain_data
from quorate.errors import Unsupported

__all__ = ["describe_schedule", "list_schedules"]


async def list_schedules(
    admin: Admin, store: Reader, *, prefix: str = "", after: str | None = None, limit: int = 100
) -> dict[str, Any]:
    """Return a page of ``schedules`` by name. ``next`` is the ``after`` of the next page, or None on the last one."""
    if (declaration := admin.table.declarations.get(SCHEDULES)) is None:
        return {"schedules": [], "next": None}
    first = prefix.encode(errors="backslashreplace")
    start = first if after is None else max(first, after.encode(errors="backslashreplace") + b"\0")
    documents: list[dict[str, Any]] = []
    while len(documents) <= limit:
        keys = [key for key in await store.keys(SCHEDULES, start, min(limit + 1, 64)) if key.startswith(first)]
        if not keys:
            break
        loads = (store.load(Address(SCHEDULES, slot_of(key, declaration.slots), key)) for key in keys)
        documents += filter(None, (_decode(head) for _, head in await asyncio.gather(*loads)))
        start = keys[-1] + b"\0"
    return {"schedules": documents[:limit], "next": documents[limit - 1]["name"] if len(documents) > limit else None}


def _decode(data: bytes) -> dict[str, Any] | None:
    """Decode a schedule. Returns None if it was deleted, or if the app has its own component ``schedules``."""
    try:
        head = decode_head(data)
    except msgspec.DecodeError as error:
        raise Unsupported(f"a schedule cannot be read: {error}; use the Quorate that the workers have") from None
    try:
        stored = msgspec.msgpack.decode(head.value[0], type=StoredSchedule) if head.value else None
    except msgspec.ValidationError:
        return None
    if stored is None:
        return None
    arguments = to_plain_data(stored.terms.arguments)
    _, text = describe_call(stored.terms.workflow, arguments[0] if isinstance(arguments, list) else arguments)
    return describe_schedule(status_of(stored)) | {"arguments": shorten_arguments(text)}


def describe_schedule(status: ScheduleStatus) -> dict[str, Any]:
    """Return a schedule as a JSON document, with its latest run first. It leaves out the input."""
    runs = [{"id": run.id, "state": run.outcome, "error": run.error or None} for run in reversed(status.history)]
    return {
        "name": status.name, "description": str(status.when), "target": status.target, "paused": status.paused,
        "next": status.next_due and f"{status.next_due:%Y-%m-%dT%H:%M:%SZ}", "active": status.active,
        "waiting": status.waiting, "runs": runs,
    }  # fmt: skip
