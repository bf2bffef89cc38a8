"""Keeps the age of a client's copy low, once the program asks for it.

A backend notes by itself when a leader has last confirmed what its local reads return. If the program's own requests do
that too rarely, this file adds barriers in the background. A client that never asks for its age sends none.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from typing import Final, final

from quorate.client.backend import Backend
from quorate.client.background import BackgroundLoop
from quorate.client.flow import Flow, Pause, run
from quorate.errors import Indeterminate, NoQuorum, NotLeader, Overloaded, QuorateError, Rejected

__all__ = ["Confirmations", "range_barrier"]

PERIOD_SECONDS: Final = 1.0
"""How often the copy is confirmed, unless a ``max_age`` needs more."""
PERIOD_MIN_SECONDS: Final = 0.02
"""With a ``max_age`` that would need a shorter period, reads ask the leader themselves."""
ANSWER_SECONDS: Final = 1.0
"""How long a confirmation may take, which is enough for an election."""
FIRST_ANSWER_SECONDS: Final = 0.1
"""How long the first use of ``age`` may block."""


@final
class Confirmations:
    """The confirmations of one client and its namespaces. All threads may call the methods."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._background: BackgroundLoop | None = None  # in which they run; a forked child has another one
        self._period = PERIOD_SECONDS
        self._failed_at = 0.0  # when the latest confirmation failed; 0 if it has succeeded

    def age(self) -> float:
        """Return the seconds since a leader confirmed the copy."""
        if self._backend.age > 1.5 * PERIOD_SECONDS and self._start():
            # The client may only have been idle, and a health check must not take that for an outage.
            with contextlib.suppress(QuorateError):
                run(self._backend.barrier(FIRST_ANSWER_SECONDS))
        return self._backend.age

    def renew(self, max_age: float, timeout: float) -> Flow[None]:
        """Have a leader confirm a copy that is older than ``max_age``. Only the first reads of an outage wait."""
        if max_age / 3 >= PERIOD_MIN_SECONDS:
            self._period = min(self._period, max_age / 3)
        self._start()
        is_cut_off = time.monotonic() - self._failed_at < self._backend.age
        if (self._failed_at and is_cut_off) or not (yield from self._confirm(min(timeout, ANSWER_SECONDS))):
            age = self._backend.age
            since = "never confirmed this copy" if age == float("inf") else f"not confirmed this copy for {age:.3g} s"
            raise NoQuorum(
                f"a leader has {since}, and max_age is {max_age:g} s; a majority of the members must run and be "
                "reachable, or read without max_age"
            )

    def _confirm(self, timeout: float) -> Flow[bool]:
        try:
            yield from self._backend.barrier(timeout)
        except NotLeader, NoQuorum, Overloaded, Indeterminate:
            if timeout >= ANSWER_SECONDS:  # a shorter wait says little about the cluster
                self._failed_at = time.monotonic()
            return False
        self._failed_at = 0.0
        return True

    def _start(self) -> bool:
        """Begin to confirm in the background. Return False if that has begun before, or the client is closed."""
        background = self._backend.background
        if background is self._background:
            return False
        self._background = background
        try:
            background.start(_keep_confirming(weakref.ref(self)))
        except Rejected:
            return False
        return True


def _keep_confirming(reference: weakref.ref[Confirmations]) -> Flow[None]:
    """The reference is weak, so that a client that the program has dropped is collected."""
    while (confirmations := reference()) is not None:
        pause = confirmations._period - confirmations._backend.age
        if pause <= 0:
            with contextlib.suppress(QuorateError):  # a stopped node may start again
                yield from confirmations._confirm(ANSWER_SECONDS)
            pause = min(confirmations._period, 0.1) if confirmations._failed_at else confirmations._period
        del confirmations
        yield Pause(pause)


def range_barrier(backend: Backend, start: bytes, end: bytes, after: int, count: int, timeout: float) -> Flow[int]:
    """Return the revision that a watch has to reach to be current. Its range had ``count`` keys at ``after``."""
    if (of_service := getattr(backend, "range_barrier", None)) is None:
        return backend.barrier(timeout)
    flow: Flow[int] = of_service(start, end, after, count, timeout)  # its watches do not follow other keys' revisions
    return flow
