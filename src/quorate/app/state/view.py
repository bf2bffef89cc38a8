"""The state of one key, stored in the cluster and fenced: only the owner of its slot can write it.

One row of the store contains the value, the version of its schema, and the results of idempotent calls that may be sent
again. A state is therefore written together with the result of the call that changed it, or not at all.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final, Literal, TypeAlias, TypeVar, final

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.app.model.context import current
from quorate.errors import ConfigError, InvalidArgument, Moved, Overloaded, Rejected, Unsupported

__all__ = ["STATE", "IdempotencyKey", "State", "Storage", "Stored"]

T = TypeVar("T")

STATE: Final = "state/"
RESULTS_MAX: Final = 1000
"""Highest number of results of idempotent calls that are stored with one key."""
KEPT_SECONDS: Final = 60.0
"""How long the result of an idempotent call is kept after the caller's deadline, because the clocks of workers may
differ."""

IdempotencyKey: TypeAlias = tuple[str, int, int]
"""Identifies an idempotent call: the id of the caller, the caller's number for the call, and the lowest number among
the caller's calls in flight."""


Storage: TypeAlias = Literal["memory", "store", "own"]
"""Where a component keeps its state: only in the activation, in the cluster, or in a database of its own."""


class Result(msgspec.Struct, array_like=True, frozen=True):
    """The result of an idempotent call."""

    caller: str
    number: int
    expires: float
    value: msgspec.Raw


class Stored(msgspec.Struct, array_like=True, frozen=True):
    """The row of a key. ``value`` is empty if the value was deleted but results have to be kept."""

    schema: int
    value: tuple[msgspec.Raw, ...]
    results: tuple[Result, ...] = ()


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Stored)
_EMPTY: Final = Stored(0, ())


@final
class State:
    """The ``self.state`` of a component: one value of any type that msgspec can encode.

    The row is read once per activation. After that, the activation knows it, because no other process can write it.
    During an idempotent call, writes are delayed until the call returns, and are then stored together with its
    result.
    """

    __slots__ = (
        "_claim", "_client", "_epoch", "_idempotency_key", "_key", "_pending", "_revision", "_schema", "_shown",
        "_storage", "_stored", "_upgrade", "in_doubt",
    )  # fmt: skip

    def __init__(
        self,
        client: Client,
        storage: Storage,
        shown: str,
        key: bytes,
        claim: str,
        epoch: int,
        schema: int,
        upgrade: Callable[[int, Any], Any],
    ) -> None:
        self._client = client
        self._storage = storage
        self._shown = shown
        self._key = key
        self._claim = claim
        self._epoch = epoch
        self._schema = schema
        self._upgrade = upgrade
        self._revision: int | None = None
        self._stored = _EMPTY
        self._idempotency_key: IdempotencyKey | None = None
        self._pending: Stored | None = None
        self.in_doubt = False
        """Whether the outcome of a write is unknown. The activation then ends, and the next one reads the row again."""

    def _patience(self) -> float:
        """Return the client's timeout, or the time until the deadline of the running call if that is longer."""
        context = current.get()
        usual = self._client._core.timeout
        if context is None or context.deadline is None:
            return usual
        return max(context.deadline - time.monotonic(), usual)

    async def _load(self) -> None:
        if self._storage == "own":
            raise ConfigError(
                f"{self._shown} is declared with state='own', so it keeps its state itself: see self.epoch"
            )
        row = await self._client.get(self._key, timeout=self._patience()) if self._storage == "store" else None
        if row is not None:
            try:
                self._stored = _decoder.decode(row.value)
            except msgspec.DecodeError as error:
                raise InvalidArgument(
                    f"the stored state of {self._shown} cannot be read: {error}. Something else has written the key "
                    f"{self._key!r}: delete it, or restore a snapshot"
                ) from None
        self._revision = 0 if row is None else row.mod_revision

    async def get(self, type: type[T], *, default: T) -> T:
        """Return the stored value as ``type``, or ``default`` if there is none.

        Raises InvalidArgument if the stored value does not fit the type, Unsupported if a later version wrote it.
        """
        if self._revision is None:
            await self._load()
        stored = self._pending or self._stored
        if not stored.value:
            return default
        if stored.schema > self._schema:
            raise Unsupported(
                f"the state of {self._shown} has schema {stored.schema}, and this worker knows {self._schema}: run the "
                "later version of the program on all workers"
            )
        try:
            if stored.schema == self._schema:
                return msgspec.msgpack.decode(stored.value[0], type=type)
            return msgspec.convert(self._upgrade(stored.schema, msgspec.msgpack.decode(stored.value[0])), type)
        except msgspec.DecodeError as error:
            raise InvalidArgument(
                f"the stored state of {self._shown} does not fit {getattr(type, '__name__', type)}: {error}. Raise "
                "`schema` of the component and convert old values in upgrade()"
            ) from None

    async def put(self, value: Any) -> None:
        """Store a value. Raises Moved if this worker does not own the key any more; nothing was written then."""
        try:
            data = msgspec.Raw(_encoder.encode(value))
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise InvalidArgument(f"the new state of {self._shown} cannot be encoded: {error}") from None
        await self._set((data,))

    async def delete(self) -> None:
        """Delete the stored value. Raises Moved as :meth:`put` does."""
        await self._set(())

    async def _set(self, value: tuple[msgspec.Raw, ...]) -> None:
        if self._revision is None:
            await self._load()
        stored = Stored(self._schema, value, self._stored.results)
        if self._idempotency_key is not None:
            self._pending = stored
        else:
            await self._write(stored)

    async def _write(self, stored: Stored) -> None:
        if self.in_doubt:
            raise Rejected(f"an earlier write of {self._shown} has an unknown outcome; the next call reads it again")
        if self._storage == "memory":
            self._stored = stored
            return
        is_empty = not stored.value and not stored.results
        operation: op.Operation[Any] = op.delete(self._key)
        if not is_empty:
            operation = op.put(self._key, _encoder.encode(stored))
        self.in_doubt = True  # until the outcome is known
        committed = await (
            self._client.transaction()
            .when(op.create_revision(self._claim) == self._epoch, op.mod_revision(self._key) == (self._revision or 0))
            .then(operation)
            .commit(timeout=self._patience())
        )
        if not committed:
            raise Moved(
                f"{self._shown} does not belong to this worker any more (epoch {self._epoch}), so its state was not "
                "written"
            )
        self.in_doubt = False
        self._revision = 0 if is_empty else committed.revision
        self._stored = stored

    # Idempotent calls

    async def begin(self, key: IdempotencyKey) -> msgspec.Raw | None:
        """Start an idempotent call. Returns its result if it has been done before; else, writes are delayed until
        :meth:`finish`."""
        if self._revision is None:
            await self._load()
        for result in self._stored.results:
            if (result.caller, result.number) == key[:2]:
                return result.value
        self._idempotency_key = key
        return None

    async def finish(self, value: bytes, left_seconds: float) -> None:
        """Write the delayed state together with the result of the call. If the call wrote nothing, its result is not
        stored."""
        key, pending = self._idempotency_key, self._pending
        self.abandon()
        if key is None or pending is None:
            return
        caller, number, lowest = key
        now = time.time()
        kept = [
            result
            for result in self._stored.results
            if result.expires > now and (result.caller != caller or result.number >= lowest)
        ]
        if len(kept) >= RESULTS_MAX:
            raise Overloaded(f"{RESULTS_MAX} idempotent calls of {self._shown} are under way; send fewer at a time")
        new_result = Result(caller, number, now + max(left_seconds, 0.0) + KEPT_SECONDS, msgspec.Raw(value))
        await self._write(Stored(pending.schema, pending.value, (*kept, new_result)))

    def abandon(self) -> None:
        """Drop the delayed writes of an idempotent call that raised."""
        self._idempotency_key = self._pending = None
