"""The state of a key as one instance of a component sees it: ``self.state``, its maps, reminders and messages.

The current context decides what a write does. In an idempotent call it joins the call's transaction; in an interrupted
invocation it is refused; elsewhere it is a commit of its own.

An instance may keep copies of its state in attributes. So whenever a write is dropped or its outcome is unknown, the
view becomes *stale*: it refuses all further writes, and the instance is replaced.

``core/state/values.pxi`` does the reads and writes of the value that need not wait. The methods around it are
``async def`` nevertheless, because programs and libraries ask ``inspect`` whether they have to await something.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Any, Final, final

import msgspec

from quorate.app.core._core import MUST_WAIT, BaseInvocation, BaseStateView, Changes
from quorate.app.core.records.call_id import CallId, fingerprint
from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.core.records.head import Result
from quorate.app.core.records.messages import StoredMessage
from quorate.app.model.component import Component
from quorate.app.model.context import Context, current, read_only_refusal
from quorate.app.model.definition import Definition
from quorate.app.model.state import State, StateMap
from quorate.app.state.key import KeyState
from quorate.app.state.maps import StoredMap
from quorate.app.state.results import find_result, make_room, result_entry, spill
from quorate.app.state.store import Entry
from quorate.app.values.hidden import conceal_error
from quorate.app.values.nodes import classes_in, is_open
from quorate.app.values.unknown import Renamed
from quorate.errors import CallFailed, ConfigError, InvalidArgument, Overloaded, QuorateError, Rejected, Unsupported
from quorate.values.annotations import is_record, name_of

__all__ = ["StateView"]


OUTBOX_MAX: Final = 10_000
"""The maximum number of messages that wait in the outbox of one key."""
HANDLER_OUTBOX_MAX: Final = 100_000
"""The limit for a message's handler. An outbox may be full of messages whose handlers need room in it."""


@final
class StateView(BaseStateView, State):
    """The ``self.state`` of one instance."""

    __slots__ = ()

    key: KeyState
    definition: Definition

    # The value

    async def get[T](self, type: type[T], *, default: T) -> T:
        """See :class:`State`."""
        value: T = self._get(type, default, False)
        if value is MUST_WAIT:
            await self.prepare_read()
            value = self._get(type, default, True)
        return value

    def _convert(self, schema: int, data: msgspec.Raw, type: Any) -> Any:
        """Return a value of another schema."""
        cls = self.definition.cls
        if schema > cls.schema:
            raise Unsupported(
                f"the state of {self.key.shown} has schema {schema}, and this worker knows {cls.schema}: run the "
                "later version of the program on all workers"
            )
        try:
            return self.definition.decode_state(schema, data, type)
        except msgspec.DecodeError as error:
            raise self._misfit(schema, type, error, data) from None

    def _misfit(self, schema: int, type: Any, error: msgspec.DecodeError, data: msgspec.Raw) -> InvalidArgument:
        conceal_error(error, data)
        advice = (
            "after a rename, raise `schema` and move the value in upgrade(). If the fields are unrelated, only raise "
            "`schema`"
            if isinstance(error, Renamed)
            else f"upgrade() must convert values of schema {schema} into that type"
            if schema < self.definition.cls.schema
            else "put() has stored a value of another type: read it as that type, or correct it with `quorate app "
            "state set`. If the type has changed since, raise `schema` and convert old values in upgrade()"
        )
        return InvalidArgument(f"the stored state of {self.key.shown} does not fit {name_of(type)}: {error}; {advice}")

    def _check_fields(self, data: msgspec.Raw, value: Any, type: Any) -> None:
        """Raise Renamed if a field seems to be renamed. Have writes keep the fields that the type lacks."""
        codec = self.definition.extensions.codec
        unknown = codec.decoder_for(type).unknown
        if self.definition.state == "store" and unknown and unknown.refuse_renamed(data, value, codec.convert):
            self._read_as = self._read_as or (type,)

    async def put(self, value: Any) -> None:
        """See :class:`State`."""
        if (waiting := self._put(value)) is not None:
            await waiting

    def _encode_carefully(self, value: Any) -> bytes:
        """Encode a value as one of the types that it was read as, and keep the stored fields that this type lacks.

        Raises one of ENCODING_ERRORS, or Unsupported.
        """
        # A type such as dict[str, Any] accepts nearly every value, and knows nothing about its fields.
        types = sorted(self._read_as or (self._expected,), key=lambda one: (one is not type(value), _is_untyped(one)))
        errors: list[Exception] = []
        for expected in types:
            try:
                data, misfit = self.definition.extensions.checks.encode_state(value, expected, False, "whole")
            except ENCODING_ERRORS as error:
                errors.append(error)
                continue
            if not misfit:
                return self._with_unknown_fields(data, expected)
            errors.append(
                ValueError(
                    f"it was read as {name_of(expected)}, and a {type(value).__name__} cannot be read that way: "
                    f"{misfit}. Convert the value. To change the type of the state, raise `schema`, or read it as a "
                    "union of both types"
                )
            )
        raise errors[0]

    def _with_unknown_fields(self, data: bytes, type: Any) -> bytes:
        changes = self.transaction()
        if changes is not None and "value" in changes.fields:
            schema, stored = changes.fields["schema"], changes.fields["value"]
        else:
            schema, stored = self.key.latest.schema, self.key.latest.value
        if not stored or schema != self.definition.cls.schema:
            return data
        return self.keep_unknown(bytes(stored[0]), data, type, "raise `schema` if they were removed on purpose")

    def keep_unknown(self, stored: bytes, data: bytes, type: Any, advice: str) -> bytes:
        """Return ``data`` with the fields of ``stored`` that ``type`` lacks. Raises Unsupported."""
        _, decode, unknown = self.definition.extensions.codec.decoder_for(type)
        try:
            return data if unknown is None else unknown.keep(stored, data, decode)
        except ValueError as error:
            raise Unsupported(
                f"a write of {self.key.shown} would drop stored fields that {name_of(type)} lacks: {error}; run the "
                f"version of the program that has them, or {advice}"
            ) from None

    async def delete(self) -> None:
        """See :class:`State`."""
        self.attempted_writes += 1
        if (waiting := self._write((), False)) is not None:
            await waiting

    async def erase(self) -> None:
        """See :class:`State`."""
        self.attempted_writes += 1
        definition = self.definition
        if definition.is_daemon:
            raise ConfigError(f"all daemons of {definition.name} share their state: use delete() and clear()")
        has_rows = not self._is_in_memory() or definition.cls.on_reminder is not Component.on_reminder
        if has_rows:
            await self.prepare()
        changes = self.edit()
        self.eraser, self.reminding, self._memory = (current.get(),), None, ()
        self._replace_instance()
        if has_rows:
            changes.erase(self.key.latest)
            await self.save(changes)

    async def _prepare_and_write(self, value: tuple[msgspec.Raw, ...]) -> None:
        if not self.key.is_loaded:
            await self.prepare()
        if value and self.key.size + len(value[0]) > self.key.slot.storage.store.value_max // 2:
            await self.prepare(value_bytes=len(value[0]))
        if (waiting := self._write(value, True)) is not None:
            await waiting

    def _is_in_memory(self) -> bool:
        if self.definition.state == "own":
            raise ConfigError(
                f"{self.key.shown} is declared with state='own', so it keeps its state itself: see self.epoch"
            )
        return self.definition.state == "memory"

    def encode(self, value: Any, expected: Any) -> tuple[bytes, str]:
        """Encode a value to be stored; see :meth:`Checks.encode_state`. Raises InvalidArgument."""
        try:
            return self.definition.extensions.checks.encode_state(value, expected, False, "whole")
        except ENCODING_ERRORS as error:
            raise self._cannot_encode(error) from None

    def _cannot_encode(self, error: Exception) -> InvalidArgument:
        return InvalidArgument(f"the new state of {self.key.shown} cannot be encoded: {error}")

    # Entries

    def map[T](self, name: str, type: type[T]) -> StateMap[T]:
        """See :class:`State`."""
        if self._is_in_memory():
            raise ConfigError(f"{self.key.shown} is declared with state='memory', which has no maps: use a dict")
        return StoredMap(self, name, type)

    async def set_reminder(self, name: bytes, due: float | None) -> None:
        """Write a reminder, or delete it if ``due`` is None."""
        await self.prepare()
        while self.key.latest.has_bundle:
            await self.key.unbundle()
            await self.prepare()
        changes = self.edit()
        changes.add(Entry("reminder", name, None if due is None else b"", due))
        changes.is_write |= due is not None or name != self.reminding  # the end of a delivery is not a write
        if name == self.reminding:
            self.reminding = None
        await self.save(changes)

    async def send(self, message: StoredMessage) -> None:
        """Add a message to the outbox. Raises Overloaded if it is full."""
        if not self.key.is_loaded:
            await self.prepare()
        changes = self.edit()
        self.add_message(changes, message)
        if changes is not self._changes:
            await self.save(changes)

    def add_message(self, changes: Changes, message: StoredMessage) -> None:
        """Add a message to ``changes`` from :meth:`edit`. The key must be prepared for messages. Raises Overloaded."""
        key = self.key
        waiting = key.latest.unsent + len(changes.messages)
        if waiting >= OUTBOX_MAX and (waiting >= HANDLER_OUTBOX_MAX or not _is_handling_message()):
            raise Overloaded(
                f"the outbox of {key.shown} is full: {waiting} messages wait; try again later, and see "
                "`quorate app status` for receivers that fail"
            )
        changes.messages.append(message)

    # Reading in the current context

    async def prepare_read(self) -> None:
        """Load the key. A stream first waits for the writes so far, which may have been published to a feed."""
        context = current.get()
        if context is not None and context.is_stream and (self._changes or self.pending is not None):
            await self.wait_until_durable()
        await self.key.load()

    # Writing in the current context: prepare(), edit(), save()

    async def prepare(self, *, value_bytes: int = 0) -> None:
        """Load the key for a write, and make room for a large value."""
        try:
            await self.key.load()
            if value_bytes:
                await make_room(self.key, value_bytes)
                await self.key.load()  # load again, because another commit may have failed meanwhile
        except QuorateError, asyncio.CancelledError:
            self.mark_stale()
            raise

    def _check_write(self, context: Context | None) -> None:
        """Raise the reason if a write is refused."""
        refusal = (None if context is None else context.refusal or read_only_refusal(context)) or self.refusal
        if refusal is not None:
            self.mark_stale()
            raise type(refusal)(*refusal.args)
        if self.eraser is not None and context is not self.eraser[0]:
            raise Rejected(f"{self.key.shown} has been erased, so this instance may not write any more")
        if context is not None and context.is_read:
            self.mark_stale()
            raise ConfigError(
                f"{self.key.shown}: {context.name}() is a @read, so it may not write, because reads overlap and may "
                "be repeated: make it a @call(idempotent=True)"
            )

    async def save(self, changes: Changes) -> None:
        """Commit the result of :meth:`edit`, unless it is a transaction, which commits when its call returns."""
        if changes is not self._changes:
            try:
                await self._submit(changes).wait()
            except asyncio.CancelledError:  # the commit continues, but the code after the write does not run
                self.mark_stale()
                raise

    def mark_stale(self) -> None:
        """Request a new instance. An instance without stored state stays, because it has the only copy."""
        if self.refusal is None and self.definition.state == "store":
            self.refusal = Rejected(
                f"an earlier write of {self.key.shown} was dropped or has an unknown outcome, so this instance may not "
                "write any more; the next call gets a new one"
            )
            self._replace_instance()

    def _replace_instance(self) -> None:
        if self.home is not None:
            self.home.fail()

    # Transactions

    def _find_stored(self, call_id: CallId) -> Awaitable[msgspec.Raw | None]:
        scopes, invocation = self.definition.key_scopes, current.get()
        has_key = not (call_id.number or call_id.is_for_message or "/" in call_id.caller)
        if scopes and has_key and isinstance(invocation, BaseInvocation) and invocation.name in scopes:
            arguments = invocation.method.decode_arguments(invocation.call.arguments)
            return self._find_in_scope(call_id, scopes[invocation.name](self.key.latest, *arguments))
        return find_result(self.key, call_id)

    async def _find_in_scope(self, call_id: CallId, scope: str) -> msgspec.Raw | None:
        """Return the result for an ``idempotency_key`` within a scope, or set the id under which it will be kept.

        An old run may have a result without a scope. It counts only for a call with the same arguments.
        """
        scoped, result = msgspec.structs.replace(call_id, caller=fingerprint(call_id.caller, scope)), None
        with contextlib.suppress(InvalidArgument):
            result = await self._find_unless_erased(call_id)
        if result is None and (result := await self._find_unless_erased(scoped)) is None:
            call_id.caller = scoped.caller
        return result

    async def _find_unless_erased(self, call_id: CallId) -> msgspec.Raw | None:
        """Find a call's result, but treat an erased one as missing.

        This is for idempotency keys that belong to one run. Once that run is erased, a later run with the same id may
        use them again.
        """
        try:
            result: msgspec.Raw | None = await find_result(self.key, call_id)
        except CallFailed:
            return None
        return result

    def _keep_apart(self, changes: Changes, result: Result) -> None:
        call_id = self._owner and self._owner.call_id
        changes.add(result_entry(result.without_contents() if call_id and call_id.keeps_no_result else result))

    def _spill(self, changes: Changes, result: Result, now: float) -> None:
        spill(self.key, changes, result, now)

    def abort(self) -> None:
        """Drop the changes of the transaction. Tasks that the call leaves behind cannot write a part of it later."""
        assert self._owner is not None, "a transaction is open"
        self._owner.has_written = False
        self._owner.refusal = self._owner.refusal or Rejected(
            f"the idempotent call of {self.key.shown} that started this task has failed, so the task may not write"
        )
        if self._changes or self.attempted_writes:
            self.mark_stale()
        self._end()

    async def wait_until_durable(self) -> None:
        """Wait for the writes of other contexts that the instance's attributes may show. Raises if they are dropped."""
        if self._changes and current.get() is not self._owner:
            self._ended = self._ended or asyncio.Event()
            await self._ended.wait()
        if self.pending is not None:
            await self.pending.wait()
        if self.refusal is not None:
            raise self.key.discarded()


def _is_untyped(annotation: Any) -> bool:
    return is_open(annotation) and not any(map(is_record, classes_in(annotation)))


def _is_handling_message() -> bool:
    context = current.get()
    return context is not None and context.call_id is not None and context.call_id.is_for_message
