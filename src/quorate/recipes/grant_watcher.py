"""Watches a granted permit while it is held, and reports its loss.

Most permits are released within moments. So the grants of a session share one listener and one timer, and only a grant
that lasts gets tasks of its own.
"""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Callable
from typing import Final, final

from quorate._process.forks import after_fork
from quorate.client.backend import ClientSession
from quorate.client.background import BackgroundTask, run_callback
from quorate.client.flow import Flow, Pause
from quorate.engine.slot import Slot
from quorate.errors import Indeterminate, NotHappened, QuorateError
from quorate.recipes._grant import Grant
from quorate.recipes.context import RecipeContext
from quorate.recipes.weak_values import WeakValues
from quorate.store.views import Acquisition, EventKind

__all__ = ["GrantWatcher", "newest_watcher", "revocation"]

YOUNG_SECONDS: Final = 0.5
"""A grant is watched for a forced release only after this time, so short critical sections do not pay for it."""
POLL_SECONDS: Final = 30.0
"""How long one query of the history of a permit stays open."""
RETRY_SECONDS: Final = 0.1
"""Pause when no node can answer."""
SUSPECT_SHARE: Final = 0.4
"""If less than this share of the lease is left, renewals do not get through."""

_watchers: Final[WeakValues[tuple[int, bytes], GrantWatcher]] = WeakValues()
"""The watcher of the newest grant of each name in this process, by backend and name."""
after_fork(_watchers.clear)
_by_session: Final[WeakValues[weakref.ref[ClientSession], _SessionWatchers]] = WeakValues()
"""The backend keeps each value alive, as a listener of the session."""


def revocation(standing: Acquisition) -> str:
    """Return the reason of a forced release in words."""
    reason = standing.reason.decode(errors="replace")
    return f"released by an operator: {reason or 'no reason given'}"


def newest_watcher(context: RecipeContext, name: bytes) -> GrantWatcher | None:
    """Return the watcher of the last grant of a name to this client, unless it was collected."""
    return _watchers.get((id(context.backend), name))


@final
class _SessionWatchers:
    """The watchers of one session. While it has none, it keeps neither the session nor the client alive."""

    def __init__(self) -> None:
        # Sets in the order of the grants, changed by single steps that are atomic.
        self.active: Final[dict[GrantWatcher, None]] = {}
        self.unscheduled: Final[dict[GrantWatcher, None]] = {}  # those that have no timer of their own yet
        self.schedules_at = -math.inf  # a timer calls schedule() at this time, unless the time has passed

    def session_changed(self, state: str) -> None:
        """Pass an event of the session on."""
        for watcher in list(self.active):
            run_callback(watcher.session_changed, state)

    def schedule(self) -> None:
        """Set a timer for each new grant that is still held."""
        self.schedules_at = -math.inf  # first, so that a watcher which the loop misses sets the next timer
        for watcher in list(self.unscheduled):
            self.unscheduled.pop(watcher, None)
            watcher.schedule()


@final
class GrantWatcher:
    """Calls ``on_lost`` once when the permit is lost, and ``on_suspect`` whenever the cluster becomes unreachable.

    The client notices the loss of the session natively at its local deadline, before the cluster does. A forced release
    shows in the history of the permit. With ``on_wait``, the watcher follows that history from the start, and calls
    back whenever another process waits for the permit.
    """

    def __init__(
        self,
        context: RecipeContext,
        grant: Grant,
        on_lost: Callable[[str], None],
        on_suspect: Callable[[], None] | None = None,
        on_wait: Callable[[], None] | None = None,
    ) -> None:
        self._context = context
        self._grant = grant
        self._on_lost = on_lost
        self._on_suspect = on_suspect
        self._on_wait = on_wait
        self._watching = Slot(True)  # taken by the first event that ends the watch: a release, or the loss
        self._is_suspended = False  # the cluster cannot be reached
        self._is_late = False  # a renewal is overdue
        self._trusted = Slot(True)  # taken by the caller that reports a doubt; full while there is none
        self._tasks: dict[str, BackgroundTask] = {}  # in the background, by purpose; canceled at the end
        self._peers = _by_session.get(weakref.ref(grant.client_session)) or self._listen()

    def _listen(self) -> _SessionWatchers:
        """Listen to the session from now on. If two threads do this at once, each listener serves its own watchers."""
        peers, client_session = _SessionWatchers(), self._grant.client_session
        self._context.backend.on_session_event(client_session, peers.session_changed)
        _by_session[weakref.ref(client_session)] = peers
        return peers

    def start(self) -> GrantWatcher:
        """Begin to watch. The callbacks may be called before this returns."""
        grant, backend, peers = self._grant, self._context.backend, self._peers
        peers.active[self] = None
        if grant.client_session.state == "lost":  # before this watcher listened
            self.session_changed("lost")
        elif self._on_wait is not None:
            self._begin()
        else:
            peers.unscheduled[self] = None
            now = time.monotonic()  # read after the line above: a timer that is not due yet will find this watcher
            if not now < peers.schedules_at <= now + YOUNG_SECONDS:
                backend.background.at(now + YOUNG_SECONDS, peers.schedule)
                peers.schedules_at = now + YOUNG_SECONDS
        if not self._watching:
            self._stop()  # the watch has ended meanwhile
        _watchers[id(backend), grant.name] = self
        return self

    def end(self) -> bool:
        """Stop watching because the permit is being released. Return whether it was watched until now. Never waits."""
        was_watching = self._watching.take() is not None
        self._stop()
        return was_watching

    def lost(self, reason: str) -> None:
        """Report the loss, unless the watch has ended."""
        if not self._watching.take():
            return
        is_given_up = self._grant.over is not None  # by a holder that was interrupted or dropped
        if not is_given_up:
            self._grant.over = reason
        self._stop()
        if not is_given_up:
            self._on_lost(reason)

    def superseded(self, token: int) -> Flow[None]:
        """Report the loss if another holder in this process was granted the same exclusive permit.

        The old holder is told before the new one begins.
        """
        grant = self._grant
        if not self._watching or grant.over is not None or grant.token >= token:
            return
        reason = grant.client_session.loss
        if reason is None:
            backend, timeout = self._context.backend, self._context.timeout
            try:
                standing = yield from backend.acquisition(grant.client_session.session, grant.acquisition, timeout)
            except QuorateError:
                standing = None
            is_revoked = standing is not None and standing.state == "revoked"
            reason = revocation(standing) if standing is not None and is_revoked else "its session has ended"
        self.lost(reason)

    def _stop(self) -> None:
        self._peers.active.pop(self, None)
        self._peers.unscheduled.pop(self, None)
        if self._tasks:
            for task in list(self._tasks.values()):
                task.cancel()

    def _keep(self, purpose: str, task: BackgroundTask) -> None:
        self._tasks[purpose] = task
        if not self._watching:
            task.cancel()  # the watch has ended meanwhile

    def session_changed(self, state: str) -> None:
        """Handle an event of the grant's session."""
        if state == "lost":
            self.lost(self._grant.client_session.loss or "its session was lost")
        elif state in ("suspended", "connected"):
            self._is_suspended = state == "suspended"
            self._report_doubt()

    def _report_doubt(self) -> None:
        if not (self._is_suspended or self._is_late):
            self._trusted = Slot(True)
        elif self._trusted.take() and self._watching and self._on_suspect is not None:
            self._on_suspect()

    # In the background thread of the client

    def schedule(self) -> None:
        """Begin to follow the history of the permit when the grant is no longer young."""
        self._keep("begin", self._context.backend.background.at(self._grant.since + YOUNG_SECONDS, self._begin))

    def _begin(self) -> None:
        if not self._watching:
            return
        self._keep("watch", self._context.backend.background.start(self._watch()))
        if self._on_suspect is not None:
            self._check_renewals()

    def _check_renewals(self) -> None:
        """Check regularly whether renewals get through: a connection that hangs reports nothing."""
        client_session = self._grant.client_session
        self._is_late = client_session.deadline - time.monotonic() < SUSPECT_SHARE * client_session.ttl
        self._report_doubt()
        if self._watching:
            next_check = time.monotonic() + client_session.ttl / 8
            self._keep("check renewals", self._context.backend.background.at(next_check, self._check_renewals))

    def _watch(self) -> Flow[None]:
        """Follow the history of the permit until the grant ends."""
        grant, backend = self._grant, self._context.backend
        after = grant.token
        knows_waiters = self._on_wait is None
        while self._watching:
            try:
                if not knows_waiters:
                    # Requests that are older than the grant are not in the history after it.
                    queue = yield from backend.permit(grant.name, 1, POLL_SECONDS)
                    knows_waiters = True
                    if queue is not None and queue.waiters:
                        self._report_waiter()
                page = yield from backend.events(grant.name, grant.name + b"\0", after, True, POLL_SECONDS)
                has_ended = page.compacted or any(
                    event.kind in (EventKind.REVOKE, EventKind.RELEASE)
                    and (event.session, event.acquisition) == (grant.client_session.session, grant.acquisition)
                    for event in page.events
                )
                if has_ended:
                    standing = yield from backend.acquisition(
                        grant.client_session.session, grant.acquisition, POLL_SECONDS
                    )
                    if standing is None:
                        self.lost("its session has ended")
                    elif standing.state == "revoked":
                        self.lost(revocation(standing))
                if any(event.kind is EventKind.WAIT for event in page.events):
                    self._report_waiter()
            except NotHappened, Indeterminate:
                yield Pause(RETRY_SECONDS)
                continue
            after = max(after, page.complete, page.first_available if page.compacted else 0)
            knows_waiters = knows_waiters and not (page.compacted and self._on_wait is not None)

    def _report_waiter(self) -> None:
        if self._on_wait is not None:
            self._on_wait()
