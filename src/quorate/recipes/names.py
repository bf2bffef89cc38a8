"""Names of the recipes that are made of keys: where their keys are, and what each name is used for.

A name has one definition for all of these recipes: the kind of recipe, and what its users must agree on. The first use
writes the definition in the same transaction as its own change. Every later one compares it in its transaction, which
costs no round trip. So programs that disagree get an error even if they never run at the same time. After its keys are
deleted, a name may be used for something else.

    <namespace>.quorate/names/<name>            b"barrier 3"
    <namespace>.quorate/barrier/<name>/…        what the recipe stores

In the name, "/" is written %2F and "%" is written %25, so that no name lies inside another one.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, final

from quorate.client.backend import Backend, ClientSession, Events
from quorate.client.capabilities import QUORATE
from quorate.client.flow import Flow, Pause
from quorate.client.keys import Key, name_of
from quorate.client.outcomes import checked
from quorate.errors import Indeterminate, NoQuorum, NotLeader, Overloaded, Rejected, SessionLost, StoreFull
from quorate.recipes.context import RecipeContext
from quorate.recipes.undo import undo
from quorate.store import commands
from quorate.store._store import decode_parts

__all__ = [
    "THIS_SESSION",
    "Name",
    "Outcome",
    "has_reserve",
    "new_token",
    "query_seconds",
    "take_back",
    "transact",
    "wait_for_events",
]

THIS_SESSION: Final = 1
"""Any session id in the head of a command; the client session writes its own there."""
QUERY_SECONDS: Final = 1.0
"""What a query may take even if its caller does not want to wait for anything to happen."""
RETRY_SECONDS: Final = 0.05
"""Pause of a waiter when no node can answer."""

_KINDS: Final = {
    "counter": "a counter",
    "barrier": "a barrier of {} parties",
    "double_barrier": "a double barrier of {} parties",
    "queue": "a queue",
    "group": "a group",
    "partitions": "a set of {} partitions",
    "replicated": "a replicated object",
}


@dataclass(frozen=True)
class Outcome:
    """The result of a transaction. ``parts`` has one result for each operation, if the conditions held."""

    succeeded: bool
    revision: int
    parts: list[Any]


@final
class Name:
    """A name, its definition, and the keys below it. Raises InvalidArgument for an invalid name."""

    __slots__ = ("_definition_key", "context", "definition", "home", "shown")

    def __init__(self, context: RecipeContext, kind: str, name: Key, detail: str = "") -> None:
        raw = name_of(name, context.prefix, "recipe")[len(context.prefix) :]
        escaped = raw.replace(b"%", b"%25").replace(b"/", b"%2F")
        self.context: Final = context
        self.shown: Final = repr(raw.decode(errors="backslashreplace"))
        self.definition: Final = f"{kind} {detail}".rstrip().encode()
        self.home: Final = b"%s.quorate/%s/%s/" % (context.prefix, kind.encode(), escaped)
        self._definition_key: Final = b"%s.quorate/names/%s" % (context.prefix, escaped)

    def key(self, rest: bytes) -> bytes:
        """Return a key of this name."""
        return self.home + rest

    def span(self, rest: bytes) -> tuple[bytes, bytes]:
        """Return the range of the keys of this name that begin with ``rest``: the first key, and the end."""
        return self.home + rest, self.home + rest[:-1] + bytes([rest[-1] + 1])

    def write(
        self, when: list[bytes], then: list[bytes], timeout: float, client_session: ClientSession | None = None
    ) -> Flow[Outcome]:
        """Run a transaction, on the condition that the name is defined as here. Define it first if needed.

        With ``client_session``, operations may create keys that belong to that session. Raises Rejected if the name has
        another use, and like any write.
        """
        backend = self.context.backend
        deadline = time.monotonic() + timeout
        is_ours = commands.compare(self._definition_key, "value", "==", self.definition)
        while True:
            left = max(deadline - time.monotonic(), 0.0)
            outcome = yield from transact(self.context, [is_ours, *when], then, left, client_session)
            if outcome.succeeded:
                return outcome
            row = yield from backend.get(self._definition_key, False, left)
            if row is not None:
                self._compare(row.value)
                if row.create_revision <= outcome.revision:
                    return outcome  # the name was defined, so it was `when` that did not hold
                continue  # another program has defined it meanwhile
            is_undefined = commands.compare(self._definition_key, "version", "==", 0)
            define = commands.do_put(self._definition_key, self.definition)
            outcome = yield from transact(self.context, [is_undefined, *when], [define, *then], left, client_session)
            if outcome.succeeded:
                return Outcome(True, outcome.revision, outcome.parts[1:])
            if (yield from backend.get(self._definition_key, False, left)) is None:
                return outcome

    def check(self, timeout: float, *, local: bool = False) -> Flow[None]:
        """Raise Rejected if the name has another use. A name that was never used is fine.

        Right after a linearizable read, a ``local`` one is as new, and needs no majority.
        """
        row = yield from self.context.backend.get(self._definition_key, local, timeout)
        if row is not None:
            self._compare(row.value)

    def stored_detail(self, timeout: float) -> Flow[str | None]:
        """Return what the users of the name have agreed on, or None unless it is in use as this kind of recipe."""
        row = yield from self.context.backend.get(self._definition_key, False, timeout)
        kind, _, detail = (b"" if row is None else row.value).partition(b" ")
        return detail.decode(errors="backslashreplace") if kind == self.definition.partition(b" ")[0] else None

    def _compare(self, definition: bytes) -> None:
        if definition != self.definition:
            raise Rejected(
                f"{self.shown} is {_in_words(definition)}, not {_in_words(self.definition)}: all users of a name must "
                "agree on its use; choose another name"
            )

    def foreign_value(self, key: bytes, value: bytes) -> Rejected:
        """Return the error for a key of this name whose value this recipe did not write."""
        key = key[len(self.context.prefix) :]
        return Rejected(
            f"{self.shown} cannot be used: its key {key!r} holds {value[:40]!r}, which another program wrote; delete "
            "that key, or choose another name"
        )

    def __repr__(self) -> str:
        return self.shown


def _in_words(definition: bytes) -> str:
    kind, _, detail = definition.decode(errors="backslashreplace").partition(" ")
    return _KINDS[kind].format(detail) if kind in _KINDS else f"used for something else ({kind} {detail})"


def transact(
    context: RecipeContext,
    when: list[bytes],
    then: list[bytes],
    timeout: float,
    client_session: ClientSession | None = None,
    *,
    reserve: bool = False,
) -> Flow[Outcome]:
    """Run a transaction without a second branch. With ``reserve`` it may use the reserve of a full store.

    One of a session does that by itself when it has to. Otherwise a restarted process could not take its place again,
    although it needs no more room than its predecessor.
    """
    reserve = reserve and (yield from has_reserve(context.backend, timeout))
    command = commands.transaction(when, then, session=0 if client_session is None else THIS_SESSION, reserve=reserve)
    try:
        result = checked((yield from context.backend.write(command, timeout, client_session)))
    except StoreFull:
        if reserve or client_session is None or not (yield from has_reserve(context.backend, timeout)):
            raise
        return (yield from transact(context, when, then, timeout, client_session, reserve=True))
    except SessionLost as lost:
        if client_session is not None:
            refused = context.backend.refusal(client_session)
            if refused is not None:
                raise refused from lost
        raise
    parts = [part for _, part in decode_parts(result.body)] if result.succeeded else []
    return Outcome(result.succeeded, result.revision, parts)


def has_reserve(backend: Backend, timeout: float) -> Flow[bool]:
    """Return whether a transaction may ask for the reserve of a full store.

    Before version 4, a store refuses that again and again, which holds up the session's other commands.
    """
    if backend.capabilities is not QUORATE:
        return False
    status = yield from backend.status(timeout)
    return bool(status.get("store", {}).get("version", 1) >= 4)


def take_back(
    context: RecipeContext, client_session: ClientSession, when: list[bytes], then: list[bytes],
    on_end: Callable[[], object] = lambda: None,
) -> None:  # fmt: skip
    """Take back what was submitted before in the same session: a transaction by :func:`~quorate.recipes.undo.undo`."""
    undo(context.backend, client_session, commands.transaction(when, then, session=THIS_SESSION), on_end)


def query_seconds(context: RecipeContext, deadline: float) -> float:
    """Return the time limit of a query for a caller that waits until the deadline.

    The caller limits how long it waits for something to happen. The cluster needs time to answer even a caller that
    does not wait at all.
    """
    return max(deadline - time.monotonic(), min(context.timeout, QUERY_SECONDS))


def new_token() -> bytes:
    """Return a unique token of 16 digits."""
    return os.urandom(8).hex().encode()


def wait_for_events(
    context: RecipeContext, start: bytes, end: bytes, after: int, seconds: float
) -> Flow[Events | None]:
    """Return the changes of a range of keys after a revision, waiting up to ``seconds`` for one.

    Return None if no node can answer. Nothing is missed by that, because the next query begins at the same revision.
    """
    try:
        return (yield from context.backend.events(start, end, after, False, seconds))
    except NotLeader, NoQuorum, Overloaded, Indeterminate:
        yield Pause(max(min(RETRY_SECONDS, seconds), 0.0))
        return None
