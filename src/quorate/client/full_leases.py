"""The sessions with ``full_lease=True``. This file refers to them and their clients, so that neither is collected."""

from __future__ import annotations

import contextlib
from typing import Final

from quorate._process.forks import after_fork
from quorate.client.backend import Backend, ClientSession
from quorate.client.flow import Flow
from quorate.errors import QuorateError

__all__ = ["catch_up", "forget_all", "has", "keep"]

_owners: Final[dict[ClientSession, object]] = {}  # changed by single steps that are atomic
after_fork(_owners.clear)


def keep(owner: object, client_session: ClientSession) -> None:
    """Keep a session and the part of its client that owns it. Forget the sessions that have ended."""
    if client_session not in _owners:
        for older in list(_owners):
            if older.state in ("lost", "closed"):
                _owners.pop(older, None)
        _owners[client_session] = owner


def has(client_session: ClientSession) -> bool:
    """Return whether an open session has a full lease."""
    return client_session in _owners


def catch_up(backend: Backend, client_session: ClientSession, timeout: float) -> Flow[None]:
    """Let local reads contain what a session has done. With a full lease, it uses another connection than they do."""
    if has(client_session) and backend.capabilities.same_host_exit:
        with contextlib.suppress(QuorateError):  # the command has succeeded all the same
            yield from backend.barrier(timeout)


def forget_all(owner: object) -> None:
    """Forget the sessions of a client that is being closed."""
    for client_session, known in dict(_owners).items():
        if known is owner:
            _owners.pop(client_session, None)
