"""The main loop of ``quorate serve``: it polls the node, and reports changes to the log and to systemd."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping
from typing import Any, Final

from quorate.cli.commands.serve.systemd import SystemdNotifier
from quorate.cli.processes.signals import Signals
from quorate.errors import Overloaded, QuorateError, RequestTimeout
from quorate.node.cluster.split_brain import WAITING, second_cluster_reports
from quorate.node.node import NativeNode
from quorate.version import __version__

__all__ = ["NodeMonitor"]

POLL_SECONDS: Final = 0.5
"""The interval between status checks. One check costs an idle node as much as a few heartbeats."""
LEADERLESS_SECONDS: Final = 5.0
"""The time without a leader after which a warning is logged."""


class NodeMonitor:
    """Polls a running node and logs what changes.

    The node itself logs invalid requests of clients and unknown peers.
    """

    def __init__(
        self,
        node: NativeNode,
        log: logging.Logger,
        notifier: SystemdNotifier,
        peers: str | None = None,
    ) -> None:
        self.node = node
        self.peers = peers
        self.log = log
        self.notifier = notifier
        self.leadership: tuple[Any, ...] = ()
        self.leaderless_since: float | None = time.monotonic()
        self.has_warned = False
        self.is_disk_full = False

    def _log_event(self, level: int, message: str, **fields: Any) -> None:
        self.log.log(level, message, extra={"fields": {"node": self.node.name, **fields}})

    def run(self, signals: Signals) -> int:
        """Monitor the node and return the exit code: 0 after a signal, 1 if the node fails."""
        node = self.node
        members = ",".join(f"{name}={address}" for name, address in node.first_members.values())
        self._log_event(
            logging.INFO,
            "started",
            version=__version__,
            process=os.getpid(),
            **({"peers": self.peers} if self.peers else {"members": members}),
            data_dir=node.data_dir,
            durability=node.durability,
        )
        self.notifier.notify(READY="1", STATUS="looking for a leader")
        notified_at = time.monotonic()
        while not signals.wait(POLL_SECONDS):
            try:
                self.check(node.status(), time.monotonic())
            except QuorateError as error:
                self._log_event(logging.ERROR, "the node failed", error=error)
                self.notifier.notify(STATUS=f"failed: {error}")
                return 1
            if self.notifier.watchdog and time.monotonic() - notified_at > self.notifier.watchdog / 2:
                notified_at = time.monotonic()
                self.notifier.notify(WATCHDOG="1")
        self.notifier.notify(STOPPING="1")
        self._log_event(logging.INFO, "stopping")
        return 0

    def check(self, status: Mapping[str, Any], now: float) -> None:
        """Log how the status differs from the previous one."""
        if status["disk"].get("lost"):  # the node logs it, and advice about a missing leader would mislead
            self.notifier.notify(STATUS=f"{status['disk']['loss']}; read the log before you stop the node")
            return
        leadership = (status["role"], status["term"], status["leader"])
        if leadership != self.leadership:
            if status["leader"] is not None and (not self.leadership or leadership[1:] != self.leadership[1:]):
                self._log_event(
                    logging.INFO, "leader", leader=status["leader"], term=status["term"], role=status["role"]
                )
                self.notifier.notify(STATUS=f"{status['role']} in term {status['term']}, leader {status['leader']}")
            elif self.leadership and self.leadership[2] is not None and status["leader"] is None:
                self._log_event(logging.INFO, "no leader", term=status["term"], role=status["role"])
            self.leadership = leadership
        if "peers" not in status:  # such a node says itself what it waits for
            self._check_quorum(status, now)
        if status["disk"]["full"] != self.is_disk_full:
            self.is_disk_full = status["disk"]["full"]
            if self.is_disk_full:
                self._log_event(
                    logging.WARNING, "no disk space for the log; free some, and the node continues by itself"
                )
            else:
                self._log_event(logging.INFO, "disk space is available again")

    def _check_quorum(self, status: Mapping[str, Any], now: float) -> None:
        if status["leader"] is not None:
            if self.has_warned:
                self._log_event(logging.INFO, "leader found again", leader=status["leader"], term=status["term"])
            self.leaderless_since, self.has_warned = None, False
            return
        if self.leaderless_since is None:
            self.leaderless_since = now
        if not self.has_warned and now - self.leaderless_since >= LEADERLESS_SECONDS:
            self.has_warned = True
            try:
                members = self.node.members(local=True)
            except Overloaded, RequestTimeout:
                self.has_warned = False  # try again at the next check
                return
            if WAITING in status or second_cluster_reports([status]) or any(member.trouble for member in members):
                return  # the node has logged the cause, and advice about addresses would mislead
            if self.node.join and not any(member.id == self.node.id for member in members):
                self._log_event(
                    logging.WARNING,
                    f"no leader for {LEADERLESS_SECONDS:.0f} s; if this node was not added yet, run on another "
                    f"machine: quorate members add {self.node.name} ADDRESS",
                )
                return
            voters = sum(member.role == "voter" for member in members)
            self._log_event(
                logging.WARNING,
                f"no leader for {LEADERLESS_SECONDS:.0f} s: a majority of the members must run and reach each "
                "other; start the others, or compare --members and addresses",
                reached=status["connections"]["members"] + 1,
                members=voters,
                needed=voters // 2 + 1,
            )
