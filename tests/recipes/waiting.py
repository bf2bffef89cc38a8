"""Helpers for tests that wait."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from backends.endings import end_from_outside
from polling import until as until
from quorate.client.flow import run
from quorate.client.outcomes import checked
from quorate.recipes.options import PermitOptions, permit_options
from quorate.store import commands
from quorate.store.views import PermitKind, SessionEnd


def lock_options(context: Any, name: str = "lock", **options: Any) -> PermitOptions:
    """The options of a lock, for tests of the flows below its handle."""
    return permit_options(context, PermitKind.MUTEX, "the lock", name, **{"lease": 10.0, **options})


class AtOnce:
    """A notifier that calls back at once."""

    def notify(self, callback: Callable[..., Any], *arguments: Any) -> None:
        callback(*arguments)

    def in_order(self) -> Callable[..., None]:
        return self.notify


AT_ONCE = AtOnce()


class ThreadCall(threading.Thread):
    """A call in another thread. :meth:`result` waits for it and returns its result or raises its exception."""

    def __init__(self, call: Callable[[], Any]) -> None:
        super().__init__(daemon=True)
        self._call = call
        self._result: Any = None
        self._error: BaseException | None = None
        self.start()

    def run(self) -> None:
        try:
            self._result = self._call()
        except BaseException as error:
            self._error = error

    @property
    def waits(self) -> bool:
        return self.is_alive()

    def result(self) -> Any:
        self.join(30)
        assert not self.is_alive(), "the call did not end"
        if self._error is not None:
            raise self._error
        return self._result


def queue_of(client: Any, name: str) -> tuple[int, int]:
    """Return the numbers of holders and waiters of a permit."""

    core = getattr(client, "_thing", client)._core
    permit = run(core.backend.permit(core.prefix + name.encode(), 10, 20.0))
    return (permit.holders, permit.waiters) if permit else (0, 0)


def force_release_all(client: Any, name: str, reason: str) -> None:
    """Force the release of a permit by all its holders, as an operator does."""

    core = getattr(client, "_thing", client)._core
    checked(run(core.backend.write(commands.force_release(core.prefix + name.encode(), reason), 20.0)))


def end_session(client: Any, lease: float = 10.0) -> None:
    """Let the service end the session with this lease, as if it had not heard from the client."""
    backend = client._core.backend
    session = backend.pooled(lease)
    until(lambda: session.session)
    if hasattr(backend, "service"):
        end_from_outside(session._session)
    else:
        backend._engine().propose(commands.session_end(session.session, SessionEnd.FORCED), 20.0).wait()
