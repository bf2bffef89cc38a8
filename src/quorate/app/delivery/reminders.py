"""Reminders: stored timers of keys, which survive their activations and workers.

The entry of a reminder is deleted after ``on_reminder`` has returned, so a reminder is delivered at least once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Final

import msgspec

from quorate.app.delivery.poison import TRIAL, PoisonDetector, next_step, worker_lost
from quorate.app.delivery.work import Chore, Done, Failed, Later, Verdict
from quorate.app.model.component import Component
from quorate.app.model.functions import resolve
from quorate.app.model.retry import backoff
from quorate.app.runtime.invocation import InternalCall
from quorate.app.state.changes import Changes
from quorate.app.state.key import KeyState
from quorate.app.state.store import Entry
from quorate.app.state.view import StateView
from quorate.errors import QuorateError

__all__ = ["begin_trial", "deliver"]

LIMIT_SECONDS: Final = 30.0
DEATH_PAUSE_SECONDS: Final = 10.0
DEATH_PAUSE_SECONDS_MAX: Final = 3600.0
"""A reminder is retried forever, so one that crashes its worker needs long pauses."""
MARK_SECONDS: Final = 86_400.0
"""The mark of a trial is stored like a result, which workers of every version delete when it expires."""


class _Mark(msgspec.Struct, array_like=True, frozen=True):
    due: float | None
    epoch: int = 0
    is_alone: bool = False
    deaths: int = 0
    retry_at: float = 0.0


async def deliver(chore: Chore, invoke: Callable[[InternalCall], None], poison: PoisonDetector) -> Verdict:
    """Deliver a reminder in its key's turn."""
    name = chore.name
    verdict: Verdict = Done()

    async def run(work: InternalCall, component: Component[Any], state: StateView) -> None:
        nonlocal verdict
        await state.key.load()
        while state.key.latest.has_bundle:
            await state.key.unbundle()
        entry, now = await state.key.get("reminder", name), work.runtime.clock.now()
        if entry is None or entry.due is None:
            return
        if entry.due > now:
            verdict = Later(entry.due)
            return
        async with contextlib.AsyncExitStack() as stack:
            if entry.due < chore.owned.since and (stop := await begin_trial(state.key, entry, poison, stack)):
                verdict = stop
                return
            work.runtime.extensions.late("reminder", state.definition.name, now - entry.due)
            state.reminding = name
            await work.around(lambda: resolve(component.on_reminder(name.decode())))
            if state.reminding == name:
                await state.set_reminder(name, None)

    work = InternalCall("reminder", "on_reminder", LIMIT_SECONDS, run)
    invoke(work)
    error = await work.outcome
    if error is not None:
        raise error
    return verdict


async def begin_trial(
    key: KeyState, reminder: Entry, poison: PoisonDetector, stack: contextlib.AsyncExitStack
) -> Failed | None:
    """Mark a reminder that this worker has inherited; see ``poison.py``. Returns the verdict if it must not run now."""
    name, epoch, now = TRIAL + reminder.name, key.slot.epoch, key.slot.storage.clock.now()

    async def store(mark: _Mark | None) -> None:
        value = None if mark is None else msgspec.msgpack.encode(mark)
        changes = Changes(Entry("result", name, value, None if mark is None else now + MARK_SECONDS))
        changes.may_use_reserve = True
        await key.commit(changes)

    async def remove_mark(kind: type[BaseException] | None, *_: object) -> None:
        if kind is not GeneratorExit and poison.is_alive():  # the worker has survived the attempt
            with contextlib.suppress(QuorateError):
                await store(None)

    entry = await key.get("result", name)
    mark = None if entry is None or entry.value is None else msgspec.msgpack.decode(entry.value, type=_Mark)
    if mark is None or mark.due != reminder.due:
        mark = _Mark(reminder.due)
    step = next_step(mark.epoch, mark.is_alone, epoch)
    if step == "fail":
        pause = backoff(mark.deaths + 1, DEATH_PAUSE_SECONDS, DEATH_PAUSE_SECONDS_MAX)
        mark = _Mark(mark.due, mark.epoch, False, mark.deaths + 1, now + pause)
        await store(mark)
    if mark.retry_at > now:
        error = worker_lost(key.shown)
        return Failed(f"{error.type}: {error.text}", mark.deaths, mark.retry_at)
    if step == "run alone":
        await poison.enter()
        stack.callback(poison.leave)
    stack.push_async_exit(remove_mark)
    await store(_Mark(mark.due, epoch, step == "run alone", mark.deaths))
    return None
