"""Reminders: stored timers of keys, which survive their activations and workers.

The entry of a reminder is deleted after ``on_reminder`` has returned, so a reminder is delivered at least once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Hashable
from typing import Any, Final, final

import msgspec

from quorate.app.core._core import Changes
from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.runs import NEXT_OWNER
from quorate.app.delivery.fair_queue import QueuePolicy
from quorate.app.delivery.poison import TRIAL, PoisonDetector, TrialNote, worker_lost
from quorate.app.delivery.work import Done, Failed, Later, QueueId, Verdict, WorkItem, WorkKind
from quorate.app.model.component import Component
from quorate.app.model.functions import resolve
from quorate.app.model.retry import backoff
from quorate.app.runtime.host import Host
from quorate.app.runtime.invocation import InternalCall
from quorate.app.state.key import KeyState
from quorate.app.state.store import Address, Entry
from quorate.app.state.view import StateView
from quorate.app.stats.problems import describe_error
from quorate.errors import Moved, QuorateError

__all__ = ["Reminders", "begin_trial"]

REMINDING: Final = QueuePolicy(32, 1)
RETRYING: Final = QueuePolicy(32, 1, is_retry=True)
"""Few start at a time, because each may have to activate its key."""
LIMIT_SECONDS: Final = 30.0
DEATH_PAUSE_SECONDS: Final = 10.0
DEATH_PAUSE_SECONDS_MAX: Final = 3600.0
"""A reminder is retried forever, so one that crashes its worker needs long pauses."""
NOTE_SECONDS: Final = 86_400.0
"""The note of a trial is stored like a result, which workers delete when it expires."""


class _ReminderNote(msgspec.Struct, array_like=True, frozen=True):
    due: float | None
    epoch: int = 0
    is_alone: bool = False
    deaths: int = 0
    retry_at: float = 0.0


@final
class Reminders(WorkKind):
    """Delivers the reminders of this worker's keys."""

    entry_kinds = ("reminder",)
    is_replaced = True

    def __init__(self, host: Host, poison: PoisonDetector) -> None:
        self._host = host
        self._poison = poison

    def label(self, name: bytes, receiver: Hashable) -> str:
        """See :class:`WorkKind`."""
        return f"on_reminder({name.decode(errors='replace')!r})"

    def choose_queue(self, item: WorkItem, receiver: Address | None, has_failed: bool) -> QueueId:
        """See :class:`WorkKind`."""
        return RETRYING if has_failed else REMINDING, item.owned.slot_id[0], item.key

    async def attempt(self, item: WorkItem) -> Verdict:
        """Deliver a reminder in its key's turn."""
        if item.owned.is_adopted or not item.owned.definition.has_reminders:
            return Done()  # it stays for its own daemon, or for a version of the app that handles it
        name = item.name
        verdict: Verdict = Done()
        has_begun = False

        async def run(call: InternalCall, component: Component[Any], state: StateView) -> None:
            nonlocal verdict, has_begun
            has_begun = True
            await state.key.load()
            while state.key.latest.has_bundle:
                await state.key.unbundle()
            entry, now = await state.key.get("reminder", name), call.runtime.clock.now()
            if entry is None or entry.due is None:
                return
            if entry.due > now:
                verdict = Later(entry.due)
                return
            async with contextlib.AsyncExitStack() as stack:
                if entry.due < item.owned.state.since and (
                    stop := await begin_trial(state.key, entry, self._poison, stack)
                ):
                    verdict = stop
                    return
                if entry.due != NEXT_OWNER:
                    call.runtime.extensions.late("reminder", state.definition.name, now - entry.due)
                state.reminding = name
                await call.around(lambda: resolve(state.definition.on_reminder(component, name.decode())))
                if state.reminding == name:
                    await state.set_reminder(name, None)

        def deliver() -> Awaitable[QuorateError | None]:
            call = InternalCall("reminder", "on_reminder", LIMIT_SECONDS, run)
            self._host.invoke(item.owned, item.key, call)
            return call.outcome

        error = await deliver()
        if isinstance(error, Moved) and not (has_begun or item.owned.closing):
            error = await deliver()  # it has waited for an instance that was ending, so the next one gets it at once
        if error is not None:
            raise error
        return verdict


async def begin_trial(
    key: KeyState, reminder: Entry, poison: PoisonDetector, stack: contextlib.AsyncExitStack
) -> Failed | Later | None:
    """Store the trial note of an inherited reminder; see ``poison.py``. Returns the verdict if it must not run now."""
    name, epoch, now = TRIAL + reminder.name, key.slot.epoch, key.slot.storage.clock.now()

    async def store(note: _ReminderNote | None) -> None:
        value = None if note is None else msgspec.msgpack.encode(note)
        changes = Changes(Entry("result", name, value, None if note is None else now + NOTE_SECONDS))
        changes.may_use_reserve = True
        await key.commit(changes)

    async def remove_note(kind: type[BaseException] | None, *_: object) -> None:
        if kind is not GeneratorExit and poison.is_alive():  # the worker has survived the attempt
            with contextlib.suppress(QuorateError):
                await store(None)

    entry = await key.get("result", name)
    note = None if entry is None or entry.value is None else msgspec.msgpack.decode(entry.value, type=_ReminderNote)
    if note is None or note.due != reminder.due:
        note = _ReminderNote(reminder.due)
    trial = poison.prepare(key.slot, fingerprint(key.address.key, name), TrialNote(note.epoch, note.is_alone))
    if trial.verdict_at is not None:
        if trial.verdict_at > now:
            return Later(trial.verdict_at)
        pause = backoff(note.deaths + 1, DEATH_PAUSE_SECONDS, DEATH_PAUSE_SECONDS_MAX)
        note = _ReminderNote(note.due, note.epoch, False, note.deaths + 1, now + pause)
        await store(note)
    if note.retry_at > now:
        return Failed(describe_error(worker_lost(key.shown)), note.deaths, note.retry_at)
    await trial.begin()
    stack.callback(trial.end)
    stack.push_async_exit(remove_note)
    await store(_ReminderNote(note.due, epoch, trial.note.is_alone, note.deaths))
    return None
