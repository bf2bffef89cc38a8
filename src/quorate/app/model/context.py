"""The context of running user code: its app, and what it shares with the calls that it makes."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import msgspec

from quorate.app.model.clock import Clock
from quorate.app.model.extensions import Extensions
from quorate.errors import QuorateError

__all__ = ["MAYBE", "CallId", "Context", "IdempotencyKey", "Runtime", "current", "fingerprint"]

IdempotencyKey: TypeAlias = tuple[str, int, int]
"""The ``caller``, ``number`` and ``lowest`` of a :class:`CallId`, as a call carries them."""

MAYBE: Final = "?"
"""Prefix of a component in a chain that may not be waiting for the call, because a separate task made it."""


def fingerprint(*parts: object) -> str:
    """Return 32 hexadecimal digits that identify some texts, bytes and numbers."""
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).hexdigest()


class CallId(msgspec.Struct, gc=False):
    """Identifies an idempotent call, also when it is repeated.

    ``caller`` names the outermost caller, and after a slash the path of a nested call. ``number`` is that caller's
    number for the outermost call, and all its calls below ``lowest`` have been answered. Calls with an
    ``idempotency_key=`` and messages have the number 0, and ``caller`` alone identifies them.
    """

    caller: str
    number: int
    lowest: int
    expires: float
    """Until when the outermost call may be repeated, in seconds of ``time.monotonic()``."""
    digest: bytes = b""
    """Of the arguments, if a repetition could have other ones."""
    counts: dict[str, int] | None = None
    still_open: tuple[int, ...] = ()
    """The caller's first unanswered numbers, if a slow call holds ``lowest`` back. The calls between them are done."""
    lowest_of_key: int = 0
    """The lowest unanswered number among the caller's own calls to this key."""
    is_for_message: bool = False
    """Whether the outermost call is a message."""
    request_digest: bytes = b""
    """Of the arguments without generated values and last defaults, for an ``idempotency_key=``."""

    def nested(self, target: str) -> CallId:
        """Return the id of the next call of one method of one key. A repetition derives the same ids."""
        counts = self.counts = self.counts or {}
        counts[target] = counts.get(target, 0) + 1
        root, _, path = self.caller.partition("/")
        caller = f"{root}/{fingerprint(path, target, counts[target])}"
        return CallId(
            caller, self.number, self.lowest, self.expires, b"", None, self.still_open, 0, self.is_for_message
        )


@dataclass(frozen=True, slots=True)
class Runtime:
    """What user code needs of the running app."""

    extensions: Extensions
    loop: asyncio.AbstractEventLoop
    threads: Executor
    clock: Clock
    reference: Callable[..., Any]
    """Creates the references that ``at()`` returns."""
    search: Callable[[Any, Any], Awaitable[Any]]
    """Sends a request of ``model/search.py`` to a worker, and returns the answer as the given type."""


class Context:
    """The context of one invocation.

    Its tasks and threads share this object, so they see when it ends: from then on they call and write as any other
    code does.
    """

    __slots__ = (
        "barrier", "call_id", "chain", "deadline", "has_called", "has_written", "is_read", "is_stream", "name",
        "open_calls", "refusal", "runtime", "task",
    )  # fmt: skip

    runtime: Runtime
    """Set when the code starts."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.deadline: float | None = None
        """In seconds of ``time.monotonic()``."""
        self.chain: tuple[str, ...] = ()
        """The components that wait for this invocation, outermost first. Calling one of them would never end."""
        self.task: asyncio.Task[Any] | None = None
        """None during the first step."""
        self.call_id: CallId | None = None
        self.barrier: Callable[[], Awaitable[None]] | None = None
        """Set if the invocation can see changes that are not durable yet. Waits until they are."""
        self.refusal: QuorateError | None = None
        """Why its writes are refused."""
        self.open_calls = 0
        """How many of its nested idempotent calls may still be running."""
        self.is_read = self.is_stream = self.has_called = self.has_written = False


current: Final[ContextVar[Context | None]] = ContextVar("quorate.app", default=None)
