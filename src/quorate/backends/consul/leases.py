"""The lifetime of Consul's sessions, and the *renewer*, a thread that renews them.

Sessions have no health checks, because a check may end the session of a healthy client (patroni#522). Consul ends a
session after one to two times its time to live without a renewal, or earlier; `guard.py` deals with that.
"""

from __future__ import annotations

import contextlib
import queue
import re
import threading
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate._system import lease_clock
from quorate.backends.consul.names import id_of
from quorate.backends.consul.reader import not_consul
from quorate.backends.consul.wire import Agents, Answer
from quorate.backends.reply import Reply, carry, no_pause
from quorate.client.flow import Flow
from quorate.engine.slot import Slot
from quorate.errors import AccessDenied, Indeterminate, NoQuorum, Overloaded, Rejected, SessionLost

__all__ = ["Lease", "SessionRenewer", "create_session"]

RENEW_SHARE: Final = 1 / 5
"""The time between two renewals, as a share of the time to live."""
MARGIN_SHARE: Final = 1 / 10
"""The margin for different clock speeds, as a share of the time to live."""
SILENCE_SHARE: Final = 1 / 3
"""The time to wait for an agent before the next one is tried, as a share of the time to live."""
PAUSE_SECONDS: Final = 0.1
"""Seconds between attempts while no agent answers."""


def _min_ttl(refusal: str) -> float:
    """Return the shortest time to live that a refusal names, or 0.

    >>> _min_ttl("Invalid Session TTL '10000000000', must be between [1m30s=24h0m0s]")
    90.0
    """
    units = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
    duration = refusal.partition("between [")[2].partition("=")[0]
    return sum(float(number) * units[unit] for number, unit in re.findall(r"([\d.]+)(ms|h|m|s)", duration))


def create_session(agents: Agents, label: str, ttl: float, delay: float) -> Reply[Answer]:
    """Create a session in Consul, without renewing it."""
    body = {
        "Name": label,
        "TTL": f"{ttl * 1000:.0f}ms",
        "Behavior": "delete",
        "LockDelay": f"{delay * 1000:.0f}ms",
        "NodeChecks": [],
        "Checks": [],  # the name of NodeChecks before version 1.7
    }
    return agents.ask("PUT", "/v1/session/create", body)


@final
class Lease:
    """A session in Consul, which the renewer creates, renews and destroys.

    With a ``probe``, no session is created and ``id`` stays 0. The lease is open once the probe has succeeded.
    """

    def __init__(
        self,
        renewer: SessionRenewer,
        agents: Agents,
        ttl: float,
        label: str,
        report: Callable[[str], None],
        lock_delay: float,
        probe: Callable[[], Reply[Any]] | None,
    ) -> None:
        self.opened: Final[Reply[None]] = Reply()
        self.ended: Final[Reply[None]] = Reply()  # when the client stops using it
        self.is_over = False
        self.is_lost = False  # whether Consul has ended it
        self.id = 0
        self.name = ""  # its id in Consul
        self.ttl: Final = ttl
        self.label: Final = label
        self.lock_delay: Final = lock_delay
        self.report: Final = report
        # Runs before the session is destroyed. A lost session releases nothing: the program may still rely on its
        # deadline.
        self.release: Callable[[], Flow[None]] | None = None
        self._renewer = renewer
        self._agents = agents
        self._probe = probe
        self._confirmed = 0.0  # when the last acknowledged renewal was sent
        self._asking = Slot(True)  # taken while the session is created or renewed
        self._next = 0.0
        self._closed: Reply[None] | None = None

    @property
    def deadline(self) -> float:
        """The time until which the session does not expire. Consul may end it for other reasons."""
        return self._confirmed + self.ttl * (1 - MARGIN_SHARE)

    def renew(self, now: float) -> float:
        """Create or renew the session if it is due. Return when to call again. Times are those of ``lease_clock``."""
        if now >= self._next and self._asking.take():
            self._next = now + self.ttl * RENEW_SHARE
            if self.name:
                asked = self._agents.ask("PUT", f"/v1/session/renew/{self.name}")
                asked.then(lambda answered: self._renewed(answered, now))
            elif self._probe is not None:
                self._probe().then(self._probed)
            else:
                asked = create_session(self._agents, self.label, self.ttl, self.lock_delay)
                asked.then(lambda answered: self._created(answered, now))
        if not self._asking:  # if the request fails, the next one is due at once
            return now + PAUSE_SECONDS
        return max(self._next, now + PAUSE_SECONDS)

    def _probed(self, answered: Reply[Any]) -> None:
        self._asking.put(True)
        if answered.error is None:
            self.opened.set(None)
        elif isinstance(answered.error, (NoQuorum, Overloaded, Indeterminate)):
            self._next = 0.0
        else:
            self.opened.fail(answered.error)
            self.lose()

    def _created(self, answered: Reply[Answer], sent: float) -> None:
        if isinstance(answered.error, (NoQuorum, Indeterminate)):
            # If the session was created, it has no keys and expires.
            self._next = 0.0
            self._asking.put(True)
            return
        if answered.error is not None:
            self._renewer.min_ttl = _min_ttl(str(answered.error)) or self._renewer.min_ttl
            self.opened.fail(answered.error)
            self.close()
            return
        answer = answered.wait()
        if answer.status == 404:
            self.opened.fail(not_consul(self._renewer.shown))
            self.close()
            return
        self.name = answer.body["ID"]
        self.id, self._confirmed = id_of(self.name), sent
        self._asking.put(True)
        if self.is_over:
            self._renewer.destroy(self, Reply())
        self.opened.set(None)

    def _renewed(self, answered: Reply[Answer], sent: float) -> None:
        self._asking.put(True)
        if answered.error is not None:
            self._next = 0.0  # try again at once, with another agent if there is one
        elif answered.wait().status == 404:
            self.lose()
        else:
            self._confirmed = max(self._confirmed, sent)

    def lose(self) -> None:
        """Handle the end of the session in Consul."""
        if not self.is_over:
            self.is_lost = True
            self.close()
            self.report("lost")

    def close(self) -> Reply[None]:
        """Stop renewing the session, and destroy it."""
        if self._closed is None:
            self.is_over = True
            self._closed = Reply()
            self.opened.fail(SessionLost("the Consul session has ended"))
            self.ended.set(None)
            self._renewer.destroy(self, self._closed)
        return self._closed


@final
class SessionRenewer:
    """Keeps the leases of one client alive, in a thread that the first lease starts."""

    def __init__(self, agents: Agents, shown: str) -> None:
        self.shown: Final = shown
        self.min_ttl = 0.0  # see `Service.min_ttl`
        self.is_closed = False
        self._agents = agents
        self._leases: dict[Lease, None] = {}
        self._ending: dict[Lease, tuple[Reply[None], float]] = {}  # leases to destroy, and when they expire anyway
        self._destroying: set[Lease] = set()  # sessions with an attempt in progress
        self._signals: queue.SimpleQueue[None] = queue.SimpleQueue()  # a value wakes the thread
        self._starts = Slot(True)  # taken by the call that starts the thread

    def grant(
        self,
        ttl: float,
        label: str,
        report: Callable[[str], None],
        *,
        lock_delay: float = 0.0,
        probe: Callable[[], Reply[Any]] | None = None,
    ) -> Lease:
        """Return a lease that is being opened."""
        lease = Lease(self, self._agents, ttl, label, report, lock_delay, probe)
        self._agents.timeout = min(self._agents.timeout, max(ttl * SILENCE_SHARE, 0.5))
        self._leases[lease] = None
        self._signals.put(None)
        if self._starts.take():
            threading.Thread(target=self._keep, name="quorate-consul-renewer", daemon=True).start()
        return lease

    def report(self, event: str) -> None:
        """Pass an event of the connection to all open leases."""
        for lease in list(self._leases):
            if lease.opened.done:
                lease.report(event)

    def close(self) -> None:
        """End the thread and the connections. The leases expire."""
        self.is_closed = True
        self._signals.put(None)
        if self._starts.take():  # otherwise the thread does it
            self._agents.close()

    def _keep(self) -> None:
        """Keep the sessions alive."""
        while not self.is_closed:
            now = lease_clock()
            due = [lease.renew(now) for lease in list(self._leases)]
            due += [now + PAUSE_SECONDS * 5 for lease in list(self._ending) if self._try_to_destroy(lease)]
            try:
                self._signals.get(timeout=min(due, default=now + 60.0) - now)
            except queue.Empty:
                pass
        self._agents.close()

    def destroy(self, lease: Lease, ended: Reply[None]) -> None:
        """Destroy a session now, or as soon as an agent answers again."""
        self._leases.pop(lease, None)
        if not lease.name:
            ended.set(None)
            return
        self._ending[lease] = ended, time.monotonic() + lease.ttl * 2
        self._try_to_destroy(lease)
        self._signals.put(None)

    def _try_to_destroy(self, lease: Lease) -> bool:
        """Try to destroy a session. Return whether to try again."""
        ended, until = self._ending.get(lease, (None, 0.0))
        if ended is None:
            return False
        if time.monotonic() >= until:
            self._ending.pop(lease, None)  # it has expired
            ended.set(None)
            return False

        def destroy() -> Flow[None]:
            if lease.release is not None and not lease.is_lost:
                with contextlib.suppress(AccessDenied, Rejected):
                    yield from lease.release()
            yield self._agents.ask("PUT", f"/v1/session/destroy/{lease.name}")

        def handle_answer(answered: Reply[None]) -> None:
            self._destroying.discard(lease)
            if not isinstance(answered.error, (NoQuorum, Indeterminate)):
                self._ending.pop(lease, None)
                ended.set(None)

        if lease not in self._destroying:
            self._destroying.add(lease)
            carry(destroy(), no_pause).then(handle_answer)
        return True
