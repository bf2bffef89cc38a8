"""Ends a lost session in the cluster, once no holder is inside any more.

After an outage the cluster gives each session a whole new lease, so it would keep the locks and items of a session that
its client has given up. They must not be freed while a holder may still work, because the rest of the lease is its time
to stop. A holder that never leaves changes nothing: the session expires.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from typing import Final

from quorate.client.backend import Backend, ClientSession
from quorate.client.flow import Flow
from quorate.errors import QuorateError
from quorate.recipes.endless import outlast

__all__ = ["occupy", "vacate"]

END_SECONDS: Final = 5.0
"""The timeout of one attempt to end a session."""

# Both are changed by single steps that are atomic.
_holders: Final[weakref.WeakKeyDictionary[ClientSession, set[object]]] = weakref.WeakKeyDictionary()
_ending: Final[weakref.WeakSet[ClientSession]] = weakref.WeakSet()


def occupy(client_session: ClientSession, holder: object) -> None:
    """Note that a holder relies on a session. ``holder`` is a number or a token, and does not refer to the session."""
    _holders.setdefault(client_session, set()).add(holder)


def vacate(backend: Backend, client_session: ClientSession, holder: object = None) -> None:
    """Note that a holder or a waiter has left, perhaps not for the first time. Never blocks and never raises."""
    holders = _holders.get(client_session)
    if holders:
        holders.discard(holder)
    if not holders and client_session.state == "lost" and client_session.session and client_session not in _ending:
        _ending.add(client_session)
        with contextlib.suppress(QuorateError):  # the client is closed, or belongs to the parent process
            backend.background.start(_end(backend, client_session))


def _end(backend: Backend, client_session: ClientSession) -> Flow[None]:
    with contextlib.suppress(QuorateError):  # then the session expires
        yield from outlast(functools.partial(_attempt, backend, client_session))


def _attempt(backend: Backend, client_session: ClientSession, limit: float) -> Flow[None]:
    return backend.end_lost_session(client_session, min(limit, END_SECONDS))
