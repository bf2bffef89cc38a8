"""Serves the requests of operators.

State is changed between two instances of its key, so no code of the component takes part. The old instance cannot
overwrite the change in ``on_deactivate``, and a key that cannot be activated because of its state can be repaired.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import Iterator
from typing import Any, Final, final

import msgspec

from quorate.app.admin import requests
from quorate.app.admin.arguments import parse_signal
from quorate.app.admin.task_desk import TaskDesk
from quorate.app.admin.task_requests import DeskRequest
from quorate.app.core._core import Changes
from quorate.app.core.records.failures import encode_error
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.wire import Call, Reply, SendAnswer
from quorate.app.delivery.dispatcher import Dispatcher
from quorate.app.health.clocks import ClockComparison, ReadClock
from quorate.app.health.monitor import HealthMonitor
from quorate.app.history.eraser import RunEraser
from quorate.app.history.requests import EraseRuns
from quorate.app.indexes.requests import Prepare, Reindex
from quorate.app.indexes.writer import IndexWriter
from quorate.app.limits.records import PREFIX, limit_of_message
from quorate.app.model.definition import Definition
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.key import KeyState
from quorate.app.state.results import make_room
from quorate.app.state.runs import is_open_run
from quorate.app.state.store import Address, Entry
from quorate.app.state.view import StateView
from quorate.app.stats.traffic import Meter, Traffic
from quorate.app.tasks.counting.figures import CountQueues, ReportActivity
from quorate.app.tasks.counting.reporter import WorkerCounts
from quorate.app.tasks.hints import Hints, ReadAgain
from quorate.app.workflows.attempts.detached import Collect, DetachedAttempts, Forget, ListKept
from quorate.errors import Indeterminate, InvalidArgument, Moved, QuorateError, Rejected, Unsupported

__all__ = ["RequestHandler", "erase_key", "parse_key"]

WAITING_SHARE: Final = 0.8
"""The share of its timeout that a change may spend waiting. The rest is for the commit, or for a definite refusal."""

_log = logging.getLogger("quorate.app")


@final
class RequestHandler:
    """Answers the requests in :mod:`quorate.app.admin.requests`."""

    def __init__(
        self, host: Host, dispatcher: Dispatcher, monitor: HealthMonitor, indexes: IndexWriter,
        detached: DetachedAttempts, eraser: RunEraser | None, hints: Hints | None, desk: TaskDesk,
        counts: WorkerCounts | None, clocks: ClockComparison,
    ) -> None:  # fmt: skip
        self._hints = hints
        self._desk = desk
        self._counts = counts
        self._clocks = clocks
        self._detached = detached
        self._eraser = eraser
        self._dispatcher = dispatcher
        self._indexes = indexes
        self._host = host
        self._store = host.storage.store
        self._monitor = monitor
        self._meter = Meter(host.environment.runtime)

    def receive(self, call: Call, answer: SendAnswer) -> None:
        """Serve a request in the background."""
        self._host.environment.tasks.start(self._answer(call, answer))

    def close(self) -> None:
        """Stop measuring."""
        self._meter.stop()

    async def _answer(self, call: Call, answer: SendAnswer) -> None:
        try:
            result = await self._serve(_decode(call.arguments), time.monotonic() + call.seconds * WAITING_SHARE)
        except QuorateError as error:
            answer(encode_error(call.id, error))
        except Exception as error:  # a custom store may raise anything
            _log.exception("a request of an operator has failed")
            answer(encode_error(call.id, Indeterminate(f"the worker raised {error!r}; see its log")))
        else:
            answer(Reply(call.id, msgspec.Raw(msgspec.msgpack.encode(result))))

    async def _serve(self, request: requests.Request, start_by: float) -> object:
        match request:
            case requests.Load(address):
                return await self._store.load(address)
            case requests.Scan(address, kind, start, end, limit):
                return await self._store.scan(address, kind, start, end, limit)
            case requests.Keys(component, start, limit):
                return await self._store.keys(component, start, limit)
            case requests.Entries(component, listed, of, after, limit):
                return await self._store.entries(component, listed, of, after, limit)
            case requests.ParseKey(component, text):
                return parse_key(self._host.definitions[component], text)
            case requests.ParseSignal(workflow, signal, word):
                return parse_signal(self._host.definitions[workflow], signal, word)
            case requests.Measure():
                return Traffic(self._meter.report(), self._host.active)
            case requests.Examine(for_app):
                return await self._monitor.report(start_by, for_app=for_app)
            case ReadClock():
                return self._clocks.answer(request)
            case requests.Settle(address, name):
                owned = self._owned(address)
                async with self._dispatcher.hold((owned, address.key, "message", name), start_by):
                    return await self._settle(owned, request)
            case requests.Erase(address):
                await erase_key(self._host, self._owned(address), address.key, start_by, self._eraser)
                return None
            case EraseRuns(address):
                if self._eraser is None:
                    raise Moved(f"the workers of {address.component} have changed; try again")
                return await self._eraser.serve(self._owned(address), request, start_by)
            case requests.Write(address):
                owned = self._owned(address)
                write = functools.partial(self._write, owned, request)
                await self._host.between_instances(owned, address.key, write, start_by)
                return None
            case Collect():
                return await self._detached.collect(request, start_by)
            case ListKept(holder):
                return self._detached.list_kept(holder)
            case Forget(tokens):
                for token in tokens:
                    self._detached.forget(token)
                return None
            case CountQueues() | ReportActivity():
                if self._counts is None:
                    raise Moved("the workers that have tasks have changed; try again")
                return await self._counts.serve(request)
            case ReadAgain(keys):
                if self._hints is not None:
                    self._hints.receive(keys)
                return None
            case _ if isinstance(request, DeskRequest):
                return await self._desk.serve(request)
            case Prepare():
                return await self._indexes.prepare(request)
            case Reindex():
                return await self._indexes.reindex(request)
            case _:
                return await self._indexes.queries.serve(request)

    def _owned(self, address: Address) -> OwnedSlot:
        owned = self._host.owned.get((address.component, address.slot))
        if owned is None or owned.closing or not self._host.is_alive():
            raise Moved(f"slot {address.slot} of {address.component} is moving; try again")
        if owned.definition.state != "store":
            raise InvalidArgument(f"{address.component} has state={owned.definition.state!r}, so it stores nothing")
        return owned

    @contextlib.contextmanager
    def _open(self, owned: OwnedSlot, address: Address) -> Iterator[KeyState]:
        if self._owned(address) is not owned:
            raise Moved(f"slot {address.slot} of {address.component} has moved; try again")
        with contextlib.closing(owned.open(address.key)) as state:
            yield state

    async def _write(self, owned: OwnedSlot, request: requests.Write) -> None:
        with self._open(owned, request.address) as state:
            await state.load()
            if isinstance(request, requests.WriteIf):
                await _check_unchanged(state, owned.definition, request)
            if request.map is None:
                if request.value is not None:
                    await make_room(state, len(request.value))
                schema = state.latest.schema if state.latest.value else owned.definition.cls.schema
                value = () if request.value is None else (msgspec.Raw(request.value),)
                await state.commit(Changes(schema=schema if request.schema is None else request.schema, value=value))
            else:
                items = StateView(state, owned.definition).map(request.map, msgspec.Raw)
                if request.item is None:
                    await items.clear()
                elif request.value is None:
                    await items.delete(request.item)
                else:
                    await items.put(request.item, msgspec.Raw(request.value))
            self._host.environment.problems.remove(owned, request.address.key, "on_activate")
            _log.warning("an operator has changed the state of %s", state.shown)

    async def _settle(self, owned: OwnedSlot, request: requests.Settle) -> int:
        with self._open(owned, request.address) as state:
            names, count, step = (request.name, *request.more), 0, max(self._store.entries_max // 2, 1)
            for start in range(0, len(names), step):
                finding = (_find_message(state, name) for name in names[start : start + step])
                entries = [entry for entry in await asyncio.gather(*finding) if entry is not None]
                if not entries:
                    continue
                await state.load()
                changes = Changes()
                for entry in entries:
                    message = msgspec.msgpack.decode(entry.value or b"", type=StoredMessage)
                    if request.action == "drop":
                        self._check_may_drop(owned, message)
                    if entry.kind == "failed":
                        changes.add(Entry("failed", entry.name, None))
                        if message.holds_pair:
                            changes.fields["holding"] = max(changes.fields.get("holding", state.latest.holding) - 1, 0)
                        if request.action == "retry" and message.holds_pair:
                            restored = msgspec.structs.replace(message, failures=0, error="", holds_pair=False)
                            changes.restore_message(entry.name, restored.encode())
                        elif request.action == "retry":  # under a new number: the receiver has skipped the old one
                            is_overtaken = entry.name in request.overtaken
                            changes.messages.append(
                                msgspec.structs.replace(message, failures=0, error="", is_overtaken=is_overtaken)
                            )
                    elif request.action == "drop":
                        changes.remove_message(entry.name)
                if changes:  # a waiting message needs no write, because it is tried when its pair is released
                    await state.commit(changes)
                count += len(entries)
                outbox = self._dispatcher.scheduler.kinds["message"]
                ids = f"the message {message.id}" if len(entries) == 1 else f"{len(entries)} messages"
                action = outbox.label(entries[0].name, outbox.receiver_of(entries[0]))
                self._host.environment.problems.remove(owned, request.address.key, action)
                _log.warning("an operator has asked to %s %s of %s", request.action, ids, state.shown)
            return count

    def _check_may_drop(self, owned: OwnedSlot, message: StoredMessage) -> None:
        if limit := limit_of_message(owned.definition.name, message.component, self._monitor.table.declarations):
            raise Rejected(
                f"the message {message.id} was not dropped, because the limit {limit} would lose a permit or a queued "
                "run: remove the cause of its delay, and retry it"
            )


async def erase_key(host: Host, owned: OwnedSlot, key: bytes, start_by: float, eraser: RunEraser | None) -> None:
    """Erase a key between two of its instances."""
    if owned.definition.name.startswith(PREFIX):
        raise Rejected(
            f"{owned.definition.name} was not erased, because its queued runs would wait forever: cancel or end them "
            "with `quorate app runs`"
        )

    async def refuse_open_run() -> None:
        with contextlib.closing(owned.open(key)) as state:
            if owned.definition.is_workflow and await is_open_run(state):
                raise Rejected(  # if the run were erased, its parents would wait forever
                    f"{owned.describe(key)} has not ended, so nothing was changed: cancel or end it with "
                    "`quorate app runs` first"
                )

    async def erase() -> None:
        if owned.closing:
            raise Moved(f"the slot of {owned.definition.name} is moving; try again")
        await refuse_open_run()
        with contextlib.closing(owned.open(key)) as state:
            if eraser is not None and owned.definition.is_workflow:
                await eraser.check_erasable(state)
            await StateView(state, owned.definition).erase()
        host.environment.problems.remove(owned, key, "on_activate")
        _log.warning("an operator has erased a key of %s", owned.definition.name)  # a key may be personal data

    await refuse_open_run()  # check now too, because between_instances() would interrupt the run's steps
    if eraser is not None and owned.definition.is_workflow:
        await eraser.wait_until_erasable(owned, key, start_by)
        await refuse_open_run()  # the run may have been resumed meanwhile
    await host.between_instances(owned, key, erase, start_by)


async def _check_unchanged(state: KeyState, definition: Definition, request: requests.WriteIf) -> None:
    if request.map is None or request.item is None:
        stored = next(iter(state.latest.value), None)
    else:
        stored = await StateView(state, definition).map(request.map, msgspec.Raw).get(request.item)
    if requests.digest_of(stored) != request.digest:
        raise Rejected(
            f"a call or on_deactivate() has just changed the state of {state.shown}, so nothing was written: read it "
            "again with `quorate app state get`"
        )


async def _find_message(state: KeyState, name: bytes) -> Entry | None:
    return await state.get("failed", name) or await state.get("message", name)


@functools.cache
def _decoder(type: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(type)


def _decode(data: bytes) -> requests.Request:
    try:
        request: requests.Request = _decoder(requests.Request).decode(data)
    except msgspec.DecodeError as error:
        raise Unsupported(f"this worker does not know the request ({error}): upgrade it") from None
    return request


def parse_key(definition: Definition, text: bytes) -> bytes:
    """Return the stored form of a key that the operator typed: text or JSON, whose outer quotes are optional."""
    errors = []
    for data in (text,) if definition.key_type is str else (text, b'"%b"' % text):
        try:
            return definition.encode_key(definition.decode_key(data))
        except (ValueError, msgspec.DecodeError) as error:
            errors.append(error)
    expected = getattr(definition.key_type, "__name__", definition.key_type)
    shown = text.decode(errors="backslashreplace")
    raise InvalidArgument(f"invalid key {shown!r} for {definition.name}: expected {expected} ({errors[0]})")
