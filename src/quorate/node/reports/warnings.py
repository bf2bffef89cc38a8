"""Warnings about unexpected callers, clients and members, through ``logging``, at most one of a kind in 10 seconds.

The native loop only counts them (``status()``). A thread compares the counters from time to time. It also lets a
slow leader hand over (``cluster/hand_over.py``).
"""

from __future__ import annotations

import contextlib
import logging
import queue
import time
import weakref
from collections.abc import Collection, Mapping
from typing import Any, Final

from quorate._process.inherited import DaemonThread
from quorate.engine.messages import TOO_OLD
from quorate.errors import QuorateError
from quorate.node.cluster.hand_over import HandOver
from quorate.node.cluster.membership import ASK_SECONDS, OWN_VIEW, REQUEST_MEMBERS, Membership
from quorate.node.memory import MemoryBudget, describe_shortage
from quorate.node.reports.lost_files import LossReporter
from quorate.node.reports.rollbacks import HistoryLog
from quorate.node.reports.snapshots import SnapshotLog

__all__ = ["WARNINGS", "CounterChanges", "WarningLog"]

INTERVAL_SECONDS: Final = 10.0
"""Shortest time between two groups of warnings."""
CHECK_SECONDS: Final = 1.0
HURRIED_CHECK_SECONDS: Final = 0.2

WARNINGS: Final = {
    # counter in status(): what happened, and what to check
    "connections.wrong_cluster": "refused connections: the caller belongs to another cluster or has another "
    "member list; run `quorate status`, and compare --members on all nodes",
    "connections.not_member": "refused connections: the caller is not a member, or expects another node here; "
    "compare --members on all nodes",
    "connections.newer_version": "refused connections: the caller speaks a newer version of the protocol; upgrade "
    "this node",
    "connections.too_old": f"refused connections: the caller {TOO_OLD}",
    "connections.stranger": "refused connections: the caller is not a Quorate node or client",
    "connections.damaged": "refused connections: damaged data arrived; check the network",
    "connections.too_large": "refused connections: a frame is larger than allowed",
    "connections.flood": "refused connections: too many connections at once",
    "connections.no_secret": "refused connections: the caller has no secret; start every node with the same "
    "--secret FILE, and give clients ?secret=FILE or QUORATE_SECRET",
    "connections.wrong_secret": "refused connections: the caller has another secret; compare `quorate secret show "
    "FILE` on both sides",
    "connections.encrypted": "refused connections: the caller uses a secret or TLS, but this node has no secret; "
    "start it with --secret FILE",
    "connections.slow": "refused connections: the caller did not finish its handshake or message in time",
    "clients.turned_away": "refused clients: the maximum number of clients is connected (max_clients); the "
    "clients try other nodes",
    "clients.wrong_cluster": "refused clients: the client looks for another cluster; check the addresses in its URL",
    "clients.newer_version": "refused clients: the client speaks a newer version of the protocol; upgrade this node",
    "clients.malformed": "refused clients: a malformed request arrived",
    "clients.too_large": "refused clients: a request is larger than allowed",
    "clients.slow": "refused clients: the client did not finish a request in time",
    "clients.stuck": "refused clients: the client does not read its answers; check whether its process hangs",
    "clients.denied": "refused requests: the client's grant does not allow them",
    "clients.revoked": "refused clients: the grant was revoked or the secret replaced; give the client a new grant",
    "clients.overloaded": "refused requests: this node is overloaded",
}
ABOUT_MEMBERS: Final = ("connections.not_member", "connections.too_old")
"""For these, the warning names the member if it can."""

REFUSED: Final = (
    "the cluster refuses this node, because it no longer has the data that it had as a member, as after the loss of "
    "its disk; `quorate status` on another member says what to do"
)


class CounterChanges:
    """Which counters of WARNINGS have grown since the last report.

    >>> changes = CounterChanges()
    >>> changes.report({"clients": {"stuck": 2}}, now=100.0)
    [('clients.stuck', 2)]
    >>> changes.report({"clients": {"stuck": 3}}, now=101.0), changes.report({"clients": {"stuck": 3}}, now=111.0)
    ([], [('clients.stuck', 1)])
    """

    def __init__(self) -> None:
        self._reported: dict[str, int] = {}
        self._reported_at = float("-inf")

    def report(self, status: Mapping[str, Any], now: float) -> list[tuple[str, int]]:
        """Return (counter, increase) for each counter that has grown; nothing too soon after the last report."""
        if now - self._reported_at < INTERVAL_SECONDS:
            return []
        changes = []
        for counter in WARNINGS:
            group, name = counter.split(".")
            count = status.get(group, {}).get(name, 0)
            if count > self._reported.get(counter, 0):
                changes.append((counter, count - self._reported.get(counter, 0)))
                self._reported[counter] = count
        if changes:
            self._reported_at = now
        return changes


class WarningLog:
    """The thread that writes warnings about a running node. It does not keep the node alive, and ends with it."""

    def __init__(
        self,
        run: Any,
        name: str,
        losses: LossReporter,
        expected: Collection[str] = (),
        memory: MemoryBudget | None = None,
    ) -> None:
        self._memory = memory
        self._expected = expected  # counters that are no cause for a warning
        self._losses = losses
        self._check_memory_above = 0 if memory is None else memory.store_bytes_max
        self._run = weakref.ref(run)
        self._name = name
        self._ended: queue.SimpleQueue[None] = queue.SimpleQueue()  # an Event must not be set in signal handlers
        # Nothing joins the thread. If this object kept it, its stack would stay allocated after its end.
        DaemonThread(self._watch, f"quorate-log-{name}").start()

    def end(self) -> None:
        """Stop the thread. May be called again."""
        self._ended.put(None)

    def _watch(self) -> None:
        with contextlib.closing(self._losses):
            self._check_until_end()

    def _check_until_end(self) -> None:
        changes = CounterChanges()
        refused = False
        history_log = HistoryLog(self._name)
        snapshot_log = SnapshotLog(self._name)
        hand_over = HandOver(self._name)
        while True:
            with contextlib.suppress(queue.Empty):
                self._ended.get(timeout=HURRIED_CHECK_SECONDS if hand_over.is_pending else CHECK_SECONDS)
                return
            run = self._run()
            if run is None:
                return
            if not run.alive:
                if run.failed is not None:  # a program that makes no request would not learn of it
                    fields = {"node": self._name}
                    logging.getLogger("quorate.node").error("the node failed: %s", run.failed, extra={"fields": fields})
                return
            try:
                hand_over.check(run)
                status = run.status()
                self._losses.check(run)
                self._check_memory(status["store"]["bytes"])
                history_log.check(status["history"], run.name_of)
                snapshot_log.check(status, time.monotonic())
                if (status["standing"] == "refused") != refused:
                    refused = not refused
                    if refused:
                        self._warn(REFUSED)
                for counter, increase in changes.report(status, time.monotonic()):
                    if counter in self._expected:
                        continue
                    if counter not in ABOUT_MEMBERS or not self._warn_of_members(run):
                        self._warn(WARNINGS[counter], kind=counter.split(".")[1], count=increase)
            except QuorateError:
                return  # the node has stopped
            del run

    def _check_memory(self, store_bytes: int) -> None:
        """Warn of a store that was too large before the memory limit was set, and whenever it has grown by a tenth."""
        if self._memory is not None and store_bytes > self._check_memory_above:
            self._check_memory_above = store_bytes + store_bytes // 10
            self._warn(f"this process may run out of memory: {describe_shortage(self._memory.capacity, store_bytes)}")

    def _warn_of_members(self, run: Any) -> bool:
        """Say which members are refused, and what to do. Return whether there are any."""
        try:
            _, answer = run.ask(REQUEST_MEMBERS, OWN_VIEW, ASK_SECONDS).wait()
        except QuorateError:
            return False  # too busy to answer now
        affected = [member for member in Membership.decode(answer or b"").members if member.trouble]
        for member in affected:
            self._warn(f"member {member.name}: {member.trouble}")
        return bool(affected)

    def _warn(self, words: str, **fields: Any) -> None:
        logging.getLogger("quorate.node").warning(words, extra={"fields": {"node": self._name, **fields}})
