"""Support for workflow runs in the state layer: their records, and the retention of the results of their calls.

The id of a call from a run names that run, and nested calls derive their ids from it. So the sweep of any such result
can ask the store whether the run might repeat the call, and no message has to release it.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from quorate.app.core._core import Changes
from quorate.app.core.records.call_id import CallOrigin
from quorate.app.core.records.head import Head, Result, decode_head
from quorate.app.core.records.runs import RunHead
from quorate.app.state.key import KeyState
from quorate.app.state.store import Address, Entry

__all__ = [
    "ENDED_RUNS", "HOLD_SECONDS", "STEP_RESULT", "RunFields", "caller_of", "hold_result", "is_open_run",
    "postpone_result", "record_of",
]  # fmt: skip

ENDED_RUNS: Final[Literal["ended runs"]] = "ended runs"
"""The kind of work that the reminders of all ended runs of a slot make together."""
STEP_RESULT: Final = b"step:"
HOLD_SECONDS: Final = 3600.0
"""A result is kept at least this long, for copies of its call that are still in flight."""
HOLD_AGAIN_SECONDS: Final = 6 * 3600.0


class RunFields(msgspec.Struct, gc=False):
    """The fields of a ``RunRecord`` that are read without activating its run."""

    incarnation: str = ""
    status: str = ""
    started: float = 0.0
    ended: float | None = None
    parents: int = 0
    is_waiting: bool = False
    has_paused_call: bool = False
    has_results: bool = False
    has_replaced: bool = False
    row: bytes = b""
    is_cancel_by_parent: bool = False
    origin: CallOrigin | None = None
    restarted: float = 0.0

    @property
    def may_go_on(self) -> bool:
        """Whether the run is open, or can be resumed."""
        return bool(self.incarnation) and (self.ended is None or self.status == "failed" or self.is_cancel_by_parent)


_decode_fields: Final = msgspec.msgpack.Decoder(RunFields).decode


def record_of(head: Head) -> RunFields:
    """Decode the run record in a key's head. All fields have their defaults if the key has no run."""
    try:
        return _decode_fields(head.value[0]) if head.value else RunFields()
    except msgspec.DecodeError:  # the key belongs to a component that once had this workflow's name
        return RunFields()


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
    address = storage.locate(Address(component, 0, bytes.fromhex(key)))
    run = record_of(decode_head((await storage.read(storage.store.load(address)))[1]))
    if not run.incarnation or run.ended is not None or not step_id.startswith(run.incarnation):
        return None
    if run.is_waiting and not run.has_paused_call:
        return None
    return await postpone_result(state, name, storage.clock.now() + HOLD_AGAIN_SECONDS)


async def postpone_result(state: KeyState, name: bytes, due: float) -> float | None:
    """Let the entry of a result expire at ``due``. Returns when to sweep it again, or None if it is gone."""
    storage = state.slot.storage
    incarnation, entry = state.latest.incarnation, await state.get("result", name)
    await state.load()
    if entry is None or entry.value is None:
        return None
    if state.latest.incarnation != incarnation:  # an erase is removing the contents that were just read
        return storage.clock.now()
    data = entry.value
    if (result := msgspec.msgpack.decode(data, type=Result)).incarnation < incarnation:
        data = msgspec.msgpack.encode(result.without_contents())
    changes = Changes(Entry("result", name, data, due))
    changes.may_use_reserve = True
    await state.submit(changes, merge=True).wait()
    return due
