"""The lifetime of Consul's sessions, and the *renewer*, a thread that renews them.

Sessions have no health checks, because a check may end the session of a healthy client (patroni#522). Without a
renewal, Consul ends a session after one to two times its time to live. It ends the session earlier if the agent leaves;
`guard.py` then keeps other sessions from taking its keys too soon.
"""

from __future__ import annotations

import contextlib
import queue
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate._durations import parse_duration
from quorate._process.inherited import DaemonThread, rest_if_forked
from quorate._process.system import lease_clock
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


def _parse_min_ttl(refusal: str) -> float:
    """Return the minimum time to live, in seconds, that an error text of Consul states, or 0 if it states none.

    >>> _parse_min_ttl("Invalid Session TTL '10000000000', must be between [1m30s=24h0m0s]")
    90.0
    """
    try:
        return parse_duration(refusal.partition("between [")[2].partition("=")[0]).total_seconds()
    except ValueError:
        return 0.0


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

    A client that needs no session in Consul passes ``probe``, a function that sends a test request. Then ``id`` stays
    0, and the lease counts as open once that request has succeeded.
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
        self.ended: Final[Reply[None]] = Reply()  # set when the client stops using the lease
        self.is_over = False
        self.is_lost = False  # whether Consul has ended it
        self.id = 0
        self.name = ""  # its id in Consul
        self.ttl: Final = ttl
        self.label: Final = label
        self.lock_delay: Final = lock_delay
        self.report: Final = report
        # A hook that releases the session's keys before the session is destroyed. It is skipped if the session was
        # lost, because the program may rely on those keys until ``deadline``.
        self.release: Callable[[], Flow[None]] | None = None
        self._renewer = renewer
        self._agents = agents
        self._probe = probe
        self._confirmed_at = 0.0  # when the last acknowledged renewal was sent
        self._may_send = Slot(True)  # empty while a request to create or renew the session is in flight
        self._next_renewal_at = 0.0
        self._closed: Reply[None] | None = None

    @property
    def deadline(self) -> float:
        """The earliest time at which the session can expire. Consul may end it sooner for other reasons."""
        return self._confirmed_at + self.ttl * (1 - MARGIN_SHARE)

    def renew(self, now: float) -> float:
        """Create or renew the session if that is due. Return the ``lease_clock()`` time at which to call again."""
        if now >= self._next_renewal_at and self._may_send.take():
            self._next_renewal_at = now + self.ttl * RENEW_SHARE
            if self.name:
                asked = self._agents.ask("PUT", f"/v1/session/renew/{self.name}")
                asked.then(lambda answered: self._on_renewal_reply(answered, now))
            elif self._probe is not None:
                self._probe().then(self._on_probe_reply)
            else:
                asked = create_session(self._agents, self.label, self.ttl, self.lock_delay)
                asked.then(lambda answered: self._on_create_reply(answered, now))
        if not self._may_send:  # a request is in flight; check again soon, to retry promptly if it fails
            return now + PAUSE_SECONDS
        return max(self._next_renewal_at, now + PAUSE_SECONDS)

    def _on_probe_reply(self, answered: Reply[Any]) -> None:
        self._may_send.put(True)
        if answered.error is None:
            self.opened.set(None)
        elif isinstance(answered.error, (NoQuorum, Overloaded, Indeterminate)):
            self._next_renewal_at = 0.0
        else:
            self.opened.fail(answered.error)
            self.lose()

    def _on_create_reply(self, answered: Reply[Answer], sent: float) -> None:
        if isinstance(answered.error, (NoQuorum, Indeterminate)):
            # If the session was created, it has no keys and expires.
            self._next_renewal_at = 0.0
            self._may_send.put(True)
            return
        if answered.error is not None:
            self._renewer.min_ttl = _parse_min_ttl(str(answered.error)) or self._renewer.min_ttl
            self.opened.fail(answered.error)
            self.close()
            return
        answer = answered.wait()
        if answer.status == 404:
            self.opened.fail(not_consul(self._renewer.shown_url))
            self.close()
            return
        self.name = answer.body["ID"]
        self.id, self._confirmed_at = id_of(self.name), sent
        self._may_send.put(True)
        if self.is_over:
            self._renewer.destroy(self, Reply())
        self.opened.set(None)

    def _on_renewal_reply(self, answered: Reply[Answer], sent: float) -> None:
        self._may_send.put(True)
        if answered.error is not None:
            self._next_renewal_at = 0.0  # try again at once, with another agent if there is one
        elif answered.wait().status == 404:
            self.lose()
        else:
            self._confirmed_at = max(self._confirmed_at, sent)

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
    """Renews the leases of one client. The first :meth:`grant` starts its thread."""

    def __init__(self, agents: Agents, shown_url: str) -> None:
        self.shown_url: Final = shown_url
        self.min_ttl = 0.0  # see `Service.min_ttl`
        self.is_closed = False
        self._agents = agents
        self._leases: dict[Lease, None] = {}
        self._to_destroy: dict[Lease, tuple[Reply[None], float]] = {}  # leases to destroy, and when they expire anyway
        self._destroying: set[Lease] = set()  # sessions with an attempt in progress
        self._wake_ups: queue.SimpleQueue[None] = queue.SimpleQueue()  # a value wakes the thread
        self._may_start_thread = Slot(True)  # taken by the call that starts the thread

    def grant(
        self,
        ttl: float,
        label: str,
        report: Callable[[str], None],
        *,
        lock_delay: float = 0.0,
        probe: Callable[[], Reply[Any]] | None = None,
    ) -> Lease:
        """Start to open a lease, and return it at once. Its ``opened`` is set when it is ready."""
        lease = Lease(self, self._agents, ttl, label, report, lock_delay, probe)
        self._agents.timeout = min(self._agents.timeout, max(ttl * SILENCE_SHARE, 0.5))
        self._leases[lease] = None
        self._wake_ups.put(None)
        if self._may_start_thread.take():
            DaemonThread(self._run_renewals, "quorate-consul-renewer").start()
        return lease

    def report(self, event: str) -> None:
        """Pass an event of the connection to all open leases."""
        for lease in list(self._leases):
            if lease.opened.done:
                lease.report(event)

    def close(self) -> None:
        """End the thread and the connections. The leases expire."""
        self.is_closed = True
        self._wake_ups.put(None)
        if self._may_start_thread.take():  # if the thread has started, it closes the connections itself
            self._agents.close()

    def _run_renewals(self) -> None:
        """Keep the sessions alive."""
        while not self.is_closed:
            rest_if_forked(self._agents.process)
            now = lease_clock()
            due = [lease.renew(now) for lease in list(self._leases)]
            due += [now + PAUSE_SECONDS * 5 for lease in list(self._to_destroy) if self._try_to_destroy(lease)]
            try:
                self._wake_ups.get(timeout=max(min(due, default=now + 60.0) - now, 0))
            except queue.Empty:
                pass
        self._agents.close()

    def destroy(self, lease: Lease, ended: Reply[None]) -> None:
        """Destroy a session now, or as soon as an agent answers again."""
        self._leases.pop(lease, None)
        if not lease.name:
            ended.set(None)
            return
        self._to_destroy[lease] = ended, time.monotonic() + lease.ttl * 2
        self._try_to_destroy(lease)
        self._wake_ups.put(None)

    def _try_to_destroy(self, lease: Lease) -> bool:
        """Try to destroy a session. Return whether to try again."""
        ended, until = self._to_destroy.get(lease, (None, 0.0))
        if ended is None:
            return False
        if time.monotonic() >= until:
            self._to_destroy.pop(lease, None)  # it has expired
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
                self._to_destroy.pop(lease, None)
                ended.set(None)

        if lease not in self._destroying:
            self._destroying.add(lease)
            carry(destroy(), no_pause).then(handle_answer)
        return True
