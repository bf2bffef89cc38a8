"""The state of a key as one instance of a component sees it: ``self.state``, its maps, reminders and messages.

The current context decides what a write does. In an idempotent call it joins the call's transaction; in an interrupted
invocation it is refused; elsewhere it is a commit of its own.

An instance may keep copies of its state in attributes. So whenever a write is dropped or its outcome is unknown, the
view becomes *stale*: it refuses all further writes, and the instance is replaced.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, TypeVar, final
from urllib.parse import quote

import msgspec

from quorate.app.model.annotations import name_of
from quorate.app.model.codec import ENCODING_ERRORS
from quorate.app.model.context import Context, current
from quorate.app.model.definition import Definition
from quorate.app.model.state import State, StateMap
from quorate.app.state.changes import Changes, Entries
from quorate.app.state.head import Head
from quorate.app.state.key import Batch, KeyState, MapReader
from quorate.app.state.messages import StoredMessage
from quorate.app.state.results import make_room
from quorate.app.state.store import Entry
from quorate.client.keys import prefix_end
from quorate.errors import ConfigError, InvalidArgument, Overloaded, QuorateError, Rejected, Unsupported

__all__ = ["StateView"]

T = TypeVar("T")

OUTBOX_MAX: Final = 10_000
"""The most messages that wait in the outbox of one key."""
HANDLER_OUTBOX_MAX: Final = 100_000
"""The same for the handler of a message. An outbox may be full of messages whose handlers need room in it."""
PAGE_ITEMS: Final = 256
MAP_NAME_BYTES_MAX: Final = 100
MAP_KEY_BYTES_MAX: Final = 512


@final
class StateView(State):
    """The ``self.state`` of one instance. ``on_stale`` is called when the instance has to be replaced."""

    __slots__ = (
        "_changes",
        "_ended",
        "_expected",
        "_failures",
        "_memory",
        "_on_stale",
        "_owner",
        "_read_as",
        "_read_item",
        "attempted_writes",
        "definition",
        "key",
        "pending",
        "refusal",
        "reminding",
    )  # fmt: skip

    def __init__(self, key: KeyState, definition: Definition, on_stale: Callable[[], None]) -> None:
        self.key = key
        self.definition = definition
        self.refusal: QuorateError | None = None
        """Why this instance may not write any more."""
        self.pending: Batch | None = None
        """The last commit of this instance, until it has ended."""
        self.reminding: bytes | None = None
        """The reminder that is being delivered, unless its handler has replaced or deleted it."""
        self.attempted_writes = 0
        """How many writes have begun since the transaction did. One that raised counts as dropped."""
        self._on_stale = on_stale
        self._memory: tuple[msgspec.Raw, ...] = ()
        self._owner: Context | None = None
        self._changes: Changes | None = None
        self._failures = 0
        self._read_as: Any = None
        """The type as which the value was read; False once this instance has replaced it."""
        self._expected: Any = Any
        """The type that the last get() asked for."""
        self._read_item: tuple[tuple[str, str], bytes] | None = None
        """The map, the key and the bytes of the item that was read last."""
        self._ended: asyncio.Event | None = None

    # The value

    async def get(self, type: type[T], *, default: T) -> T:
        """See :class:`State`."""
        cls, codec = self.definition.cls, self.definition.extensions.codec
        self._expected = type
        if self.definition.state != "store" and self._is_in_memory():
            schema, value = cls.schema, self._memory
        else:
            changes = None if self._changes is None else self.transaction()
            if not self.key.is_loaded or (changes is None and (self._changes or self.pending is not None)):
                await self.prepare_read()
            if changes is not None and "value" in changes.fields:
                schema, value = changes.fields["schema"], changes.fields["value"]
            else:
                head = self.head() if self.key.queue else self.key.committed
                schema, value = head.schema, head.value
        if not value:
            return default
        if schema > cls.schema:
            raise Unsupported(
                f"the state of {self.key.shown} has schema {schema}, and this worker knows {cls.schema}: run the "
                "later version of the program on all workers"
            )
        try:
            if schema == cls.schema:
                result: T = codec.decode(value[0], type)
                if self._read_as is not False:
                    self._read_as = type
            else:
                result = codec.convert(cls.upgrade(schema, codec.decode(value[0])), type)
        except msgspec.DecodeError as error:
            advice = (
                f"upgrade() must convert values of schema {schema} into that type"
                if schema < cls.schema
                else "put() has stored a value of another type: read it as that type, or correct it with `quorate app "
                "state set`. If the type has changed since, raise `schema` and convert old values in upgrade()"
            )
            raise InvalidArgument(
                f"the stored state of {self.key.shown} does not fit {name_of(type)}: {error}; {advice}"
            ) from None
        return result

    async def put(self, value: Any) -> None:
        """See :class:`State`."""
        self.attempted_writes += 1
        data, misfit = self.encode(value, self._expected)
        if misfit:  # it may be deliberate: the program can read it as another type from now on
            self.definition.warn_once(
                f"put() stores a value of type {type(value).__name__} in {self.key.shown}, which was read as "
                f"{name_of(self._expected)} and cannot be read that way again: {misfit}. Convert the value, unless "
                "the program reads it as another type from now on",
                about=f"type {name_of(self._expected)}",
            )
        read_as, self._read_as = self._read_as, False
        if read_as and self.key.is_loaded and self.head().value:
            self.warn_of_dropped_fields(self.head().value[0], read_as, data)
        await self._write_value((msgspec.Raw(data),))

    def warn_of_dropped_fields(self, stored: msgspec.Raw | bytes, type: Any, new: bytes) -> None:
        """Log if a write erases what another version of the program has stored."""
        if fields := self.definition.extensions.codec.dropped_fields(stored, type, new):
            name = getattr(type, "__name__", type)
            self.definition.warn_once(
                f"a write drops stored fields that {name} does not have: {', '.join(fields[:10])}. If another version "
                "of the program needs them, stop this worker; raise `schema` whenever stored fields change",
                about=f"fields of {name}",
            )

    async def delete(self) -> None:
        """See :class:`State`."""
        self.attempted_writes += 1
        await self._write_value(())

    async def _write_value(self, value: tuple[msgspec.Raw, ...]) -> None:
        if self.definition.state != "store" and self._is_in_memory():
            self.edit()
            self._memory = value
            return
        if not self.key.is_loaded:
            await self.prepare()
        if value and self.key.size + len(value[0]) > self.key.slot.storage.store.value_max // 2:
            await self.prepare(value_bytes=len(value[0]))
        changes = self.edit()
        changes.fields["schema"], changes.fields["value"] = self.definition.cls.schema, value
        if changes is not self._changes:
            await self.save(changes)

    def _is_in_memory(self) -> bool:
        if self.definition.state == "own":
            raise ConfigError(
                f"{self.key.shown} is declared with state='own', so it keeps its state itself: see self.epoch"
            )
        return self.definition.state == "memory"

    def encode(self, value: Any, expected: Any) -> tuple[bytes, str]:
        """Encode a value to be stored; see :meth:`Checks.encode_state`. Raises InvalidArgument."""
        try:
            return self.definition.extensions.checks.encode_state(value, expected)
        except ENCODING_ERRORS as error:
            raise InvalidArgument(f"the new state of {self.key.shown} cannot be encoded: {error}") from None

    # Entries

    def map(self, name: str, type: type[T]) -> StateMap[T]:
        """See :class:`State`."""
        if self._is_in_memory():
            raise ConfigError(f"{self.key.shown} is declared with state='memory', which has no maps: use a dict")
        return _Map(self, name, type)

    async def set_reminder(self, name: bytes, due: float | None) -> None:
        """Write a reminder, or delete it if ``due`` is None."""
        await self.prepare()
        if self.key.latest.has_bundle:
            await self.key.unbundle()
            await self.prepare()
        changes = self.edit()
        changes.add(Entry("reminder", name, None if due is None else b"", due))
        if name == self.reminding:
            self.reminding = None
        await self.save(changes)

    async def send(self, message: StoredMessage) -> None:
        """Add a message to the outbox. Raises Overloaded if it is full."""
        await self.prepare("self.send()")
        changes = self.edit()
        context, waiting = current.get(), self.key.latest.unsent + len(changes.messages)
        is_handler = context is not None and context.call_id is not None and context.call_id.is_for_message
        if waiting >= (HANDLER_OUTBOX_MAX if is_handler else OUTBOX_MAX):
            raise Overloaded(
                f"the outbox of {self.key.shown} is full: {waiting} messages wait; try again later, and see "
                "`quorate app status` for receivers that fail"
            )
        changes.messages.append(message)
        await self.save(changes)

    # Reading in the current context

    async def prepare_read(self) -> None:
        """Load the key. A stream first waits for the writes so far, which may have been published to a feed."""
        context = current.get()
        if context is not None and context.is_stream and (self._changes or self.pending is not None):
            await self.wait_until_durable()
        await self.key.load()

    def transaction(self) -> Changes | None:
        """Return the changes of the open transaction, if the current context belongs to it."""
        return self._changes if current.get() is self._owner else None

    def sees_pending(self) -> bool:
        """Return whether the current context reads pending commits. If so, all that it reveals waits for them."""
        context = current.get()
        return context is not None and context.barrier is not None

    def head(self) -> Head:
        """Return the head that the current context reads."""
        return self.key.latest if self.key.queue and self.sees_pending() else self.key.committed

    # Writing in the current context: prepare(), edit(), save()

    async def prepare(self, feature: str = "", *, value_bytes: int = 0) -> None:
        """Load the key for a write, enable the feature that it needs, and make room for a large value."""
        try:
            if feature:
                await self.key.slot.storage.require(feature)
            await self.key.load()
            if value_bytes:
                await make_room(self.key, value_bytes)
                await self.key.load()  # another commit may have failed meanwhile
        except (QuorateError, asyncio.CancelledError) as error:
            if not isinstance(error, Unsupported):  # a program may do without the feature
                self.mark_stale()
            raise

    def edit(self) -> Changes:
        """Return the changes to which a write is added. Raises the reason if the write is refused."""
        context = current.get()
        refusal = (context.refusal if context is not None else None) or self.refusal
        if refusal is not None:
            self.mark_stale()
            raise type(refusal)(*refusal.args)
        if context is not None:
            context.has_written = True
            if context.is_read:
                self.definition.warn_once(
                    f"the @read {context.name}() has written, but reads overlap and may be repeated: make it a @call"
                )
        return self._changes if self._changes is not None and context is self._owner else Changes()

    async def save(self, changes: Changes) -> None:
        """Commit the result of :meth:`edit`, unless it is a transaction, which commits when its call returns."""
        if changes is not self._changes:
            try:
                await self._submit(changes).wait()
            except asyncio.CancelledError:  # the commit goes on, and the code after the write does not run
                self.mark_stale()
                raise

    def _submit(self, changes: Changes) -> Batch:
        batch = self.key.submit(changes, merge=self.definition.pipeline)
        if batch is not self.pending:
            self.pending = batch
            batch.callbacks.insert(0, self._commit_ended)
        for observer in self.definition.extensions.observers:
            if (finish := observer.commit(self.definition.name)) is not None:
                batch.callbacks.append(finish)
        return batch

    def _commit_ended(self, error: QuorateError | None) -> None:
        if self.pending not in self.key.queue:
            self.pending = None
        if error is not None:
            self.mark_stale()

    def mark_stale(self) -> None:
        """Have the instance replaced. An instance without stored state stays, because it has the only copy."""
        if self.refusal is None and self.definition.state == "store":
            self.refusal = Rejected(
                f"an earlier write of {self.key.shown} was dropped or has an unknown outcome, so this instance may not "
                "write any more; the next call gets a new one"
            )
            self._on_stale()

    # Transactions

    def begin(self, owner: Context) -> Changes:
        """Collect the writes of an invocation until :meth:`commit` or :meth:`abort`."""
        self._owner, self._changes, self._failures = owner, Changes(), self.key.failures
        self.attempted_writes, self.key.transaction = 0, self._changes
        return self._changes

    def commit(self) -> None:
        """Queue the changes of the transaction, and end it. If this raises, the transaction has to be aborted."""
        assert self._owner is not None, "a transaction is open"
        has_changes = bool(self._changes)
        if has_changes and self._changes is not None:
            if self._owner.refusal or self.refusal or self._failures != self.key.failures:
                raise self.key.discarded()
            self._submit(self._changes)
        self._owner.has_written = has_changes
        self._end()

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

    def _end(self) -> None:
        self._owner = self._changes = self.key.transaction = None
        if self._ended is not None:
            self._ended.set()
            self._ended = None

    async def wait_until_durable(self) -> None:
        """Wait for the writes of other contexts that the instance's attributes may show. Raises if they are dropped."""
        if self._changes and current.get() is not self._owner:
            self._ended = self._ended or asyncio.Event()
            await self._ended.wait()
        if self.pending is not None:
            await self.pending.wait()
        if self.refusal is not None:
            raise self.key.discarded()


@final
class _Map(StateMap[T]):
    """An item is the entry ``<map>/<generation>/<key>``. Clearing a map starts its next generation."""

    def __init__(self, view: StateView, name: str, type: type[T]) -> None:
        self._view = view
        self._name = name
        self._quoted = quote(_encode_text(name, "name of a map", MAP_NAME_BYTES_MAX), safe="").encode()
        self._type = type

    def _generation(self, head: Head) -> int:
        changes = self._view.transaction()
        if changes is not None and self._name in changes.generations:
            return changes.generations[self._name]
        return (head.generations or {}).get(self._name, 0)

    def _entry_name(self, head: Head, key: str) -> bytes:
        return b"%b/%d/%b" % (
            self._quoted,
            self._generation(head),
            _encode_text(key, "key of a map", MAP_KEY_BYTES_MAX),
        )

    def _decode(self, key: str, data: bytes) -> T:
        try:
            value: T = self._view.definition.extensions.codec.decode(data, self._type)
        except msgspec.DecodeError as error:
            raise InvalidArgument(
                f"the item {key!r} in the map {self._name!r} of {self._view.key.shown} does not fit "
                f"{getattr(self._type, '__name__', self._type)}: {error}. Use a type that accepts the stored items"
            ) from None
        return value

    async def get(self, key: str, *, default: T | None = None) -> Any:
        view = self._view
        await view.prepare_read()
        name, changes = self._entry_name(view.head(), key), view.transaction()
        entry = None if changes is None else changes.entries.get(("item", name))
        entry = entry or await view.key.get("item", name, pending=view.sees_pending())
        if entry is None or entry.value is None:
            return default
        view._read_item = (self._name, key), entry.value
        return self._decode(key, entry.value)

    async def put(self, key: str, value: T) -> None:
        self._view.attempted_writes += 1
        view = self._view
        data, misfit = view.encode(value, self._type)
        if misfit:
            raise InvalidArgument(
                f"the item {key!r} does not fit the map {self._name!r} of {view.key.shown}, which holds "
                f"{name_of(self._type)}: {misfit}. Convert the value, or pass its type to state.map()"
            )
        if view._read_item is not None and view._read_item[0] == (self._name, key):
            view.warn_of_dropped_fields(view._read_item[1], self._type, data)
        await self._write(key, data)

    async def delete(self, key: str) -> None:
        self._view.attempted_writes += 1
        await self._write(key, None)

    def _edit(self) -> tuple[Changes, Head]:
        key = self._view.key
        if key.unused_maps:
            key.unused_maps.pop(self._name, None)
        return self._view.edit(), key.latest

    async def _write(self, key: str, data: bytes | None) -> None:
        await self._view.prepare("self.state.map()")
        changes, head = self._edit()
        changes.add(Entry("item", self._entry_name(head, key), data))
        if data is not None and not head.generations:  # only keys with a head are listed
            changes.generations.setdefault(self._name, 0)
        await self._view.save(changes)

    async def clear(self) -> None:
        self._view.attempted_writes += 1
        await self._view.prepare("self.state.map()")
        key = self._view.key
        if key.size > key.slot.storage.store.value_max // 2:  # the head gets the name of this map
            await self._view.prepare(value_bytes=sum(map(len, key.latest.value)) + len(self._quoted))
        changes, head = self._edit()
        changes.add(Entry("sweep", self._entry_name(head, ""), b"", 0.0))
        changes.generations[self._name] = self._generation(head) + 1
        await self._view.save(changes)

    async def items(self, prefix: str = "") -> AsyncIterator[tuple[str, T]]:
        await self._view.prepare_read()
        head, state = self._view.head(), self._view.key
        reader = MapReader(self._entry_name(head, ""))
        readers = state.map_readers = state.map_readers or weakref.WeakSet()  # an iteration may be left unfinished
        readers.add(reader)
        start = self._entry_name(head, prefix)
        end = prefix_end(start)
        while start < end:
            unsaved = self._unsaved()  # first, because a commit that ends during the scan leaves the queue
            page = await state.scan("item", start, end, PAGE_ITEMS)
            if reader.is_cleared:
                raise Rejected(
                    f"the map {self._name!r} of {state.shown} was cleared while items() was reading it: start again"
                )
            stop = page[-1].name + b"\0" if len(page) == PAGE_ITEMS else end
            page += [entry for entry in unsaved.values() if entry.kind == "item" and start <= entry.name < stop]
            for name, data in sorted({entry.name: entry.value for entry in page}.items()):
                if data is not None:
                    key = name[len(reader.generation) :].decode()
                    yield key, self._decode(key, data)
            start = stop

    def _unsaved(self) -> Entries:
        """Return the entries that the current context sees and the store may not have yet."""
        entries: Entries = {}
        for batch in self._view.key.queue if self._view.sees_pending() else ():
            entries.update(batch.entries)
        changes = self._view.transaction()
        return entries if changes is None else entries | changes.entries


def _encode_text(text: str, role: str, bytes_max: int) -> bytes:
    try:
        data = str.encode(text)
    except (TypeError, UnicodeError):
        raise InvalidArgument(f"invalid {role} {text!r}: expected text that UTF-8 can encode") from None
    if len(data) > bytes_max:
        raise InvalidArgument(f"the {role} has {len(data)} bytes: expected at most {bytes_max}")
    return data
