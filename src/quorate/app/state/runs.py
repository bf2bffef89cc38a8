"""Support for workflow runs in the state layer: their reminders, and the retention of the results of their calls.

The id of a call from a run names that run, and nested calls derive their ids from it. So the sweep of any such result
can ask the store whether the run might repeat the call, and no message has to release it.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from quorate.app.core._core import Changes
from quorate.app.core.records.head import Result, decode_head
from quorate.app.state.key import KeyState
from quorate.app.state.store import Address, Entry

__all__ = [
    "ENDED_RUNS", "ERASURE", "HOLD_SECONDS", "NEXT_OWNER", "RUNNING", "STEP_RESULT", "TIMER", "RunHead", "caller_of",
    "erasure_name", "hold_result", "is_erasure", "is_for_next_owner", "is_open_run",
]  # fmt: skip

TIMER: Final = b"quorate.timer"
"""The reminder of an open run: the time of its next sleep, timeout or retry, or ``NEXT_OWNER``."""
NEXT_OWNER: Final = 0.0
"""The time of a run that is running or stuck. It leads the next owner of the slot there, and is never overdue."""
RUNNING: Final = b"quorate.running"
"""The reminder that a journal of version 1 has in place of that time."""
ERASURE: Final = b"~"
"""The beginning of the reminder of an ended run. Its time follows, so that the names are in the order of time."""
ENDED_RUNS: Final[Literal["ended runs"]] = "ended runs"
"""The kind of work that all those reminders of a slot make together."""
STEP_RESULT: Final = b"step:"
HOLD_SECONDS: Final = 3600.0
"""A result is kept at least this long, for copies of its call that are still in flight."""
HOLD_AGAIN_SECONDS: Final = 6 * 3600.0


class RunHead(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first fields of a run's record. While it waits, it has an open call only in the pause before a retry."""

    incarnation: str
    is_waiting: bool = False
    has_paused_call: bool = False
    ended: float | None = None


def is_for_next_owner(name: bytes, due: float | None) -> bool:
    """Return whether a reminder is handled only when it is read with its slot."""
    return name == RUNNING or (name == TIMER and due == NEXT_OWNER)


def erasure_name(due: float) -> bytes:
    """Return the name of the reminder of a run that is erased at a time.

    >>> erasure_name(1_800_000_000.5)
    b'~06b49d200'
    """
    return b"%b%09x" % (ERASURE, min(int(due), 16**9 - 1))


def is_erasure(name: bytes) -> bool:
    """Return whether a reminder of a workflow is that of an ended run."""
    return name.startswith(ERASURE)


def caller_of(run: Address, step_id: str) -> str:
    """Return the ``caller`` in the id of a call from a run. A step id begins with the run's incarnation."""
    return f"{STEP_RESULT.decode()}{run.component}:{run.key.hex()}:{step_id}"


async def is_open_run(state: KeyState) -> bool:
    """Return whether the key of a workflow has a run that has not ended."""
    await state.load()
    value = state.latest.value
    return bool(value and msgspec.msgpack.decode(value[0], type=RunHead).ended is None)


async def hold_result(state: KeyState, name: bytes) -> float | None:
    """Postpone the expiry of a result if its run may still repeat the call. Returns the new time, if there is one."""
    storage = state.slot.storage
    _, component, key, step_id = name.decode().split(":", 3)
    address = storage.formats.locate(Address(component, 0, bytes.fromhex(key)))
    value = decode_head((await storage.read(storage.store.load(address)))[1]).value
    try:
        run = msgspec.msgpack.decode(value[0], type=RunHead) if value else None
    except msgspec.DecodeError:  # a component has taken the name of a workflow that was removed
        run = None
    if run is None or run.ended is not None or not step_id.startswith(run.incarnation):
        return None
    if run.is_waiting and not run.has_paused_call:
        return None
    incarnation, entry = state.latest.incarnation, await state.get("result", name)
    await state.load()
    if entry is None or entry.value is None:
        return None
    if state.latest.incarnation != incarnation:  # an erase is removing the contents that were just read
        return storage.clock.now()
    data = entry.value
    if (result := msgspec.msgpack.decode(data, type=Result)).incarnation < incarnation:
        data = msgspec.msgpack.encode(result.without_contents())
    due = storage.clock.now() + HOLD_AGAIN_SECONDS
    changes = Changes(Entry("result", name, data, due))
    changes.may_use_reserve = True
    await state.submit(changes, merge=True).wait()
    return due
