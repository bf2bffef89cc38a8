"""The requests that operators send to a worker. Pure.

A request is the argument of a call to the method ``ADMIN``.
"""

from __future__ import annotations

import hashlib
from typing import Final, Literal, TypeAlias

import msgspec

from quorate.app.admin.task_requests import DeskRead, DeskRequest
from quorate.app.health.clocks import ReadClock
from quorate.app.history.requests import EraseRuns
from quorate.app.indexes.requests import IndexRequest, ParseQuery
from quorate.app.model.search import SearchRequest
from quorate.app.state.store import Address, Kind, Listed, Row
from quorate.app.tasks.counting.figures import CountQueues, ReportActivity
from quorate.app.tasks.hints import ReadAgain
from quorate.app.workflows.attempts.detached import Collect, Forget, ListKept

__all__ = [
    "Change", "Entries", "Erase", "Examine", "Keys", "Load", "Measure", "ParseKey", "ParseSignal", "Read",
    "Request", "Scan", "Settle", "Write", "WriteIf", "digest_of", "only_reads",
]  # fmt: skip


class Load(msgspec.Struct, tag=True):
    """Asks for the main row of a key, as :meth:`StateStore.load` does. Any worker answers this and the other reads."""

    address: Address


class Scan(msgspec.Struct, tag=True):
    """Asks for a range of one key's entries of one kind, as :meth:`StateStore.scan` does."""

    address: Address
    kind: Kind
    start: bytes
    end: bytes
    limit: int


class Keys(msgspec.Struct, tag=True):
    """Asks for a page of a component's keys, as :meth:`StateStore.keys` does."""

    component: str
    start: bytes
    limit: int


class Entries(msgspec.Struct, tag=True):
    """Asks for a page of entries across a component's keys, as :meth:`StateStore.entries` does."""

    component: str
    kind: Listed
    of: Address | None
    after: Row | None
    limit: int


class ParseKey(msgspec.Struct, tag=True):
    """Return the stored form of a key that the operator typed."""

    component: str
    text: bytes


class ParseSignal(msgspec.Struct, tag=True):
    """Return the stored form of a signal's value that the operator typed."""

    workflow: str
    signal: str
    word: bytes


class Measure(msgspec.Struct, tag=True):
    """Return the worker's recent traffic, and keep measuring it for a while."""


class Examine(msgspec.Struct, tag=True):
    """Return the worker's health report. ``for_app`` adds data on the whole app, and is sent to only one worker."""

    for_app: bool


class Write(msgspec.Struct, tag=True):
    """Replace the value of a key, or an item of one of its maps. A ``value`` of None deletes it.

    Deleting with a ``map`` and without an ``item`` clears the map. Without a ``schema``, a value keeps the one it has.
    """

    address: Address
    value: bytes | None
    schema: int | None = None
    map: str | None = None
    item: str | None = None


class WriteIf(Write, kw_only=True):
    """Write only if the value or the item still has this :func:`digest_of`."""

    digest: bytes


def digest_of(value: bytes | msgspec.Raw | None) -> bytes:
    """Return the digest of a stored value, which is empty if there is no value."""
    return b"" if value is None else hashlib.blake2b(value, digest_size=16).digest()


class Settle(msgspec.Struct, tag=True):
    """Retry or drop a message of a sender, whether it waits or was set aside, and ``more`` of the same pair.

    Returns how many were still there.
    """

    address: Address
    name: bytes
    action: Literal["retry", "drop"]
    more: tuple[bytes, ...] = ()
    overtaken: tuple[bytes, ...] = ()
    """The names of the messages that a retry runs out of order."""


class Erase(msgspec.Struct, tag=True):
    """Erase a key, as ``state.erase()`` does."""

    address: Address


Read: TypeAlias = Load | Scan | Keys | Entries
Change: TypeAlias = Write | WriteIf | Settle | Erase | EraseRuns
"""Only the owner of the key answers these."""
TaskRequest: TypeAlias = DeskRequest | ReadAgain | CountQueues | ReportActivity
HealthRequest: TypeAlias = Measure | Examine | ReadClock
Request: TypeAlias = (
    Read | Change | ParseKey | ParseSignal | HealthRequest | IndexRequest | Collect | Forget | ListKept | TaskRequest
)

_reading_decoder: Final = msgspec.msgpack.Decoder(
    Read | ParseKey | ParseSignal | HealthRequest | SearchRequest | ParseQuery | CountQueues | DeskRead
)


def only_reads(request: bytes) -> bool:
    """Return whether an encoded request is known to change nothing."""
    try:
        _reading_decoder.decode(request)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return False
    return True
