"""Delivers the messages that keys have stored with ``self.send()``.

The messages from one key to another are sent one at a time, and each is deleted after its receiver has committed it. A
crash in between sends it again, and the receiver recognizes its sequence number.

A message whose method keeps raising is set aside. An earlier attempt may still be on its way then, so the receiver is
first told to skip the number. An operator can therefore retry the message without its taking effect twice.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.calling.reference import target_of
from quorate.app.hosting.incoming import MESSAGE_SECONDS
from quorate.app.hosting.problems import Problems
from quorate.app.model.definition import Definition
from quorate.app.model.exceptions import is_outage
from quorate.app.model.slots import place_of
from quorate.app.state.changes import Changes
from quorate.app.state.key import KeyState
from quorate.app.state.messages import StoredMessage
from quorate.app.state.store import Entry
from quorate.app.transport.wire import Call, Extra
from quorate.client.keys import prefix_end
from quorate.errors import CallFailed, ConfigError, InvalidArgument, QuorateError, Unsupported

__all__ = ["Outbox", "new_message"]

ATTEMPTS_MAX: Final = 10
"""How often the method of a message may raise before the message is set aside."""
WAIT_SECONDS: Final = 10.0
"""How long an attempt waits for its answer beyond the time limit of the method."""
PAGE_MESSAGES: Final = 64
ERROR_MAX: Final = 500


def new_message(
    sender: Definition, target: object, arguments: tuple[Any, ...], named: dict[str, Any], now: float
) -> StoredMessage:
    """Return the message for a call of ``self.send()``. Raises if it could never be delivered."""
    reference, method = target_of(target)
    if sender.state != "store":
        raise ConfigError(f"{sender.name} has state={sender.state!r}, but only state='store' has an outbox")
    if not method.is_exactly_once:
        raise InvalidArgument(f"cannot send to {method.shown}: declare it with @call(idempotent=True)")
    if reference.definition.app.name != sender.app.name:
        raise InvalidArgument(
            f"cannot send to {reference!r} of the app {reference.definition.app.name}: call it instead"
        )
    if reference.idempotency_key is not None:
        raise InvalidArgument(f"a message to {reference!r} takes effect once anyway: remove idempotency_key=")
    data = method.encode_arguments(arguments, named)
    method.decode_arguments(data)  # the sender can still undo its part
    return StoredMessage(
        os.urandom(12).hex(), method.component, reference.key, place_of(reference.slot), method.name, data, now,
        sender.extensions.outgoing_headers(),
    )  # fmt: skip


@final
class Outbox:
    """Sends the stored messages of this worker's keys."""

    def __init__(self, definitions: Mapping[str, Definition], caller: Caller, problems: Problems) -> None:
        self._definitions = definitions
        self._caller = caller
        self._problems = problems

    async def deliver(self, state: KeyState, pair: bytes) -> float | None:
        """Deliver the next messages of a pair. Returns the time for more, if there are any. Raises if one fails."""
        storage = state.slot.storage
        limit = min(PAGE_MESSAGES, storage.store.entries_max - 2)
        entries = await state.scan("message", pair, prefix_end(pair), limit)
        changes, failure, has_more = Changes(), None, len(entries) == limit
        for entry in entries:
            message = msgspec.msgpack.decode(entry.value or b"", type=StoredMessage)
            try:
                is_skipped = await self._send(entry.name, message, storage.clock.now())
            except QuorateError as error:
                failure = error
                if _is_caused_by_message(error):
                    value = _count_failure(message, error, storage.store.value_max)
                    changes.add(msgspec.structs.replace(entry, value=value))
                break
            changes.remove_message(entry.name)
            if is_skipped:
                changes.add(Entry("failed", entry.name, entry.value))
                sender, target = self._definitions[state.address.component], f"{message.component}.{message.method}"
                self._problems.count("set aside", sender, state.shown, target, message.error)
                has_more = True
                break  # commit first: the next message makes the receiver forget that it skipped this one
        if changes:
            await state.commit(changes)
        if failure is not None:
            raise failure
        return storage.clock.now() if has_more else None

    async def _send(self, name: bytes, message: StoredMessage, now: float) -> bool:
        """Send a message, and return whether its receiver has skipped it."""
        definition = self._definitions.get(message.component)
        method = None if definition is None else definition.methods.get(message.method)
        if definition is None or method is None:
            raise Unsupported(
                f"a message waits for {message.component}.{message.method}(), which this worker does not have: run a "
                "version of the app that has it"
            )
        definition.extensions.late("message", definition.name, now - message.sent_at)
        seconds = (method.timeout or MESSAGE_SECONDS) + WAIT_SECONDS
        slot = message.place or definition.slot_of(message.key)
        extra = Extra(message.headers, method.retention, b"", name, skip=message.failures >= ATTEMPTS_MAX)
        call = Call(0, method.path, message.key, slot, 0, seconds, message.arguments, (), (message.id, 0, 0), extra)
        reference = self._caller.reference(definition, message.key, slot, seconds)
        return msgspec.msgpack.decode(await self._caller.send(reference, method, call), type=bool)


def _count_failure(message: StoredMessage, error: QuorateError, bytes_max: int) -> bytes:
    """Return a stored message with one more failure. The text of the error is left out if it does not fit."""
    message = msgspec.structs.replace(message, failures=message.failures + 1, error=str(error)[:ERROR_MAX])
    data = msgspec.msgpack.encode(message)
    return data if len(data) <= bytes_max else msgspec.msgpack.encode(msgspec.structs.replace(message, error=""))


def _is_caused_by_message(error: QuorateError) -> bool:
    """Return whether a failure counts as an attempt. Outages, a full store and an unfinished upgrade do not."""
    if isinstance(error, CallFailed):
        needs_operator = error.original.type in ("AccessDenied", "LimitExceeded", "Unsupported")
        return error._has_run and not is_outage(error) and not needs_operator
    return isinstance(error, InvalidArgument)
