"""The thread of a pilot, and the `Host` through which it acts on one run of a real node.

Raft does not wait for this thread. While the program holds the GIL, the members only stay as they are.
"""

from __future__ import annotations

import contextlib
import json
import logging
import queue
import struct
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import SystemRandom
from typing import TYPE_CHECKING, Final, Protocol, final

from quorate._process.inherited import DaemonThread
from quorate.engine.addresses import Address, parse_address
from quorate.errors import ConfigError, LimitExceeded, QuorateError, Rejected
from quorate.node.autopilot import network
from quorate.node.autopilot.documents import ROSTER_KEY, TOPIC, Card, Message, Record, Roster, from_json, to_json
from quorate.node.autopilot.host import View
from quorate.node.autopilot.pilot import HOLD_SECONDS, LEAVE_SECONDS, Phase, Pilot
from quorate.node.autopilot.settings import WILDCARDS, Settings
from quorate.node.autopilot.situation import Decision
from quorate.node.cluster.bulletin import Bulletin
from quorate.node.cluster.membership import (
    OWN_VIEW,
    REMOVE,
    REQUEST_CHANGE,
    REQUEST_MEMBERS,
    REQUEST_TRANSFER,
    Membership,
    encode_change,
    encode_endpoint,
)
from quorate.node.cluster.own_keys import replace_own_key
from quorate.node.reports.notices import DUPLICATES, KEPT_FOLDERS, PILOT_ERRORS
from quorate.store.views import Result, Status

if TYPE_CHECKING:
    from quorate.node._node import NodeRun

__all__ = ["Runner"]

GLANCE_SECONDS: Final = 0.2
"""How often the thread looks for news from the loop."""
REQUEST_SECONDS: Final = 2.0
COMPLAINT_SECONDS: Final = 10.0
"""A failure is logged at most this often."""
MEASURE_SECONDS: Final = 30.0
"""How often the folders of former clusters are measured."""
HINTS: Final = bytes([33])
"""The body of REQUEST_MEMBERS that hints follow."""
BY_POLICY: Final = bytes([2])
"""The flags of a REQUEST_CHANGE that ends with the index of the configuration for which it was decided."""
STARTING: Final = "its start"

_log: Final = logging.getLogger("quorate.node")


class Owner(Protocol):
    """What only the node can do, because it outlives its runs. `Host` describes the methods."""

    @property
    def bulletin(self) -> Bulletin: ...
    def save(self, record: Record) -> None: ...
    def inode(self) -> int: ...
    def enter(self, record: Record) -> None: ...
    def restart(self, record: Record) -> None: ...
    def report_rivals(self, addresses: Sequence[str]) -> None: ...
    def hear_of_rival(self, message: bytes) -> None: ...
    def listen_on_ipv6(self) -> bool: ...
    def kept_folders(self) -> dict[str, int]: ...


@final
class Runner:
    """Steps a pilot until it or its run ends. Create it before the run starts, so that the run always has a card."""

    def __init__(
        self, owner: Owner, run: NodeRun, settings: Settings, record: Record, *, listening: Address, insecure: bool
    ) -> None:
        self.save, self.inode, self.enter, self.restart = owner.save, owner.inode, owner.enter, owner.restart
        self.report_rivals, self.withdraw, self._owner = owner.report_rivals, run.withdraw, owner
        self.pilot: Final = Pilot(settings, record, self, SystemRandom(), time.monotonic())
        self.pilot.discovery.own_address = settings.advertise or ("" if listening.host in WILDCARDS else str(listening))
        self._bulletin, self._run, self._settings = owner.bulletin, run, settings
        self._listening, self._insecure = listening, insecure
        self._fixed_address = self.pilot.discovery.own_address
        self._events: queue.SimpleQueue[Callable[[float], None]] = queue.SimpleQueue()  # each takes the time
        self._thread = DaemonThread(self._work, f"quorate-peers-{record.name}")
        self._roster: Roster | None = None
        self._former_roster: Roster | None = None
        self._roster_revision = 0
        self._confirmed_term = 0  # in which this node, as the leader, has applied all earlier entries
        self._complain_at = 0.0
        self._error_count, self._last_error, self._error_at = 0, "", 0.0
        self._kept: dict[str, int] = {}
        self._measure_at = 0.0
        self.failure: QuorateError | None = None
        """Why the owner has stopped the run. It holds a lock then, for which a handler of the log may be waiting."""
        self._failures = 0  # of decisions, in a row
        for topic in (DUPLICATES, PILOT_ERRORS):
            self._bulletin.post(topic, {"count": 0})
        self._bulletin.post(KEPT_FOLDERS, {"count": 0, "bytes": 0})
        last_term, last_index, *_ = run.progress()
        card = self.pilot.card._replace(
            cluster=record.cluster,
            predecessors=record.predecessors,
            claims=record.claims,
            origin=record.origin,
            copies=record.copies,
            withdrawal=record.withdrawal,
        )
        self.show(card._replace(has_data=last_index > 0, last_entry=(last_term, last_index)), serves_clients=False)

    def start(self) -> None:
        """Start the thread, once the run has started."""
        self._thread.start()

    def leave(self) -> None:
        """Announce that the node stops. Safe in a signal handler."""
        self._events.put(self.pilot.leave)

    def join(self, seconds_max: float) -> None:
        """Wait until the node may stop, or has run out of time."""
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(min(LEAVE_SECONDS + 2 * GLANCE_SECONDS, seconds_max))

    # The thread

    def _work(self) -> None:
        while self._run.alive and self.pilot.phase is not Phase.ENDED and self._run.loss is None:
            try:
                glance = self._glance()
                pause = self.pilot.step(self._view(), time.monotonic())
                self._review_notices()
                self._wait_for_news(glance, time.monotonic() + pause)
            except (QuorateError, OSError) as error:
                if self._run.alive:  # a busy loop or a full disk may pass
                    self._complain(f"cannot manage the members for now: {error}")
                    self._rest()
            except Exception as error:
                self._report_error(error)
                self._rest()
        if self.failure is not None:
            self.log(logging.ERROR, f"the node failed: {self.failure}")
        if self._run.alive and self._run.loss is not None:
            # Its memory may be the last copy of the data, so it must not restart, and must serve a backup.
            waits_for = "a person, because it has lost its files; see its log"
            card = self.pilot.card._replace(leader=0, last_entry=(0, 0), is_leaving=True, waits_for=waits_for)
            self.show(card, serves_clients=True)

    def _rest(self) -> None:
        """Pause after a failed step."""
        try:
            self._take_events(GLANCE_SECONDS)
        except Exception as error:
            self._report_error(error)

    def _report_error(self, error: Exception) -> None:
        """Raise the alarm for a fault of this program. The node goes on, because it serves its data without a pilot."""
        name, now = self.pilot.record.name, time.monotonic()
        report = f"{name} cannot manage the members, because of a fault in Quorate; please report it: {error!r}"
        if report != self._last_error:
            _log.error(report, exc_info=error, extra={"fields": {"node": name}})
        self._error_count, self._last_error, self._error_at = self._error_count + 1, report, now
        self._bulletin.post(PILOT_ERRORS, {"count": self._error_count, "report": report})

    def _review_notices(self) -> None:
        now = time.monotonic()
        if self._last_error and now - self._error_at >= COMPLAINT_SECONDS:
            self._last_error = ""
            self._bulletin.post(PILOT_ERRORS, {"count": self._error_count})
        if now < self._measure_at or not self._run.alive:
            return
        self._measure_at, kept = now + MEASURE_SECONDS, self._owner.kept_folders()
        if kept == self._kept:
            return
        self._kept, size = kept, sum(kept.values())
        notice: dict[str, object] = {"count": len(kept), "bytes": size}
        if kept:
            notice["report"] = report = (
                f"{self.pilot.record.name} keeps {size / (1 << 20):,.0f} MiB of former clusters in {', '.join(kept)}; "
                "delete these folders once you are sure that the cluster lacks none of their writes"
            )
            self.log(logging.WARNING, report)
        self._bulletin.post(KEPT_FOLDERS, notice)

    def _wait_for_news(self, glance: object, until: float) -> None:
        while True:
            has_news = self._take_events(min(max(until - time.monotonic(), 0.0), GLANCE_SECONDS))
            messages = self._run.take_messages()
            for message in messages:
                self._owner.hear_of_rival(message)
                try:
                    knock = from_json(Message, json.loads(message))
                    knock = knock._replace(address=knock.address and str(parse_address(knock.address)))
                except (ValueError, RecursionError, ConfigError) as error:
                    self._complain(f"ignoring an invalid message of another node: {error}")
                else:
                    self.pilot.hear(knock, time.monotonic())
            if has_news or messages or time.monotonic() >= until or not self._run.alive or self._glance() != glance:
                return

    def _take_events(self, timeout: float) -> bool:
        try:
            self._events.get(timeout=max(timeout, 0))(time.monotonic())
        except queue.Empty:
            return False
        while not self._events.empty():
            self._events.get()(time.monotonic())
        return True

    def _glance(self) -> object:
        """Return a value that changes with the view, and costs much less."""
        *_, standing, silence = self._run.progress()
        is_quiet = silence >= self._settings.quiet_seconds
        return self._run.leadership(), standing, is_quiet, self._run.member_list(), self._run.reader.value(ROSTER_KEY)

    def _view(self) -> View:
        run = self._run
        _, term, leader = run.leadership()
        leads = leader == self.pilot.record.id
        if leads and self._confirmed_term != term:
            with contextlib.suppress(QuorateError):
                run.barrier(REQUEST_SECONDS).wait()
                self._confirmed_term = term
        # The roster is read first. A newer one could name a member that the configuration lacks, as if it were removed.
        roster = self._read_roster()
        status, membership = run.status(), Membership.decode(run.member_list())
        # Only the loop knows the progress of the members, and which connections are missing.
        lacks_connection = status["connections"]["members"] < len(membership.members) - 1
        if leads or lacks_connection:
            membership = Membership.decode(run.ask(REQUEST_MEMBERS, OWN_VIEW, REQUEST_SECONDS).wait()[1] or b"")
        last_term, last_index, applied, standing, silence = run.progress()
        is_current = not leads or (self._confirmed_term, leader) == run.leadership()[1:]
        is_settled = is_current and 0 < membership.index <= applied and not membership.joint
        if silence >= self._settings.quiet_seconds:
            leader = 0
        unconnected = [member.id for member in membership.members if lacks_connection and not member.connected]
        return View(term, leader, (last_term, last_index), standing, membership, is_settled, roster)._replace(
            store_bytes=status["store"]["bytes"],
            is_disk_full=status["disk"]["full"],
            unconnected=frozenset(unconnected),
            former_roster=self._former_roster,
        )

    def _read_roster(self) -> Roster | None:
        """Return the roster. If a client has deleted or overwritten its key, the leader writes a new one."""
        row = self._run.reader.get(ROSTER_KEY)
        if row is None:
            self._roster, self._roster_revision = None, 0
        elif row.mod_revision != self._roster_revision:
            self._roster, self._roster_revision = None, row.mod_revision
            with contextlib.suppress(ValueError, RecursionError):
                self._roster = self._former_roster = from_json(Roster, json.loads(row.value))
        return self._roster if self._roster and self._roster.cluster == self.pilot.record.cluster else None

    def _complain(self, text: str) -> None:
        if time.monotonic() >= self._complain_at:
            self._complain_at = time.monotonic() + COMPLAINT_SECONDS
            self.log(logging.WARNING, text)

    # The host

    def resolve(self) -> None:
        """See `Host`."""
        discovery, prefers_ipv6 = self.pilot.discovery, ":" in self._listening.host
        stored = () if discovery.own_address else discovery.stored

        def look_up() -> None:
            peers: list[str] = []
            unknown_names, own_address = list(self._settings.peers), ""
            try:
                if stored:  # first, because a name server may take long to fail
                    routes, _ = network.resolve(filter(None, stored), prefers_ipv6=prefers_ipv6)
                    self._events.put(partial(self._use_address, network.find_own_address(routes, self._listening)))
                peers, unknown_names = network.resolve(self._settings.peers, prefers_ipv6=prefers_ipv6)
                own_address = self._fixed_address or network.find_own_address(peers, self._listening)
            finally:
                self._events.put(partial(self._resolved, peers, unknown_names, own_address))

        self._in_thread(look_up)

    def _use_address(self, address: str, now: float) -> None:
        self.pilot.discovery.own_address = self.pilot.discovery.own_address or address

    def _resolved(self, peers: list[str], unknown_names: list[str], own_address: str, now: float) -> None:
        discovery, listening = self.pilot.discovery, self._listening
        discovery.resolved(peers, unknown_names, own_address, now)
        discovery.listen_advice = ""
        is_unreachable = network.has_only_ipv6(peers) and ":" not in listening.host and not self._settings.advertise
        if is_unreachable and not self._owner.listen_on_ipv6():
            discovery.listen_advice = (
                f"an address at which its peers can reach it, because `peers` resolves only to IPv6 addresses, but "
                f"it listens on {listening}; set `listen` to [::]:{listening.port}"
            )

    def ask(self, address: str, knock: Message) -> None:
        """See `Host`."""

        def read() -> None:
            card, reason = None, ""
            try:
                card = self._read_card(address, knock)
            except (QuorateError, OSError, ValueError) as error:
                reason = getattr(error, "strerror", None) or str(error)
            finally:
                self._events.put(partial(self.pilot.discovery.answered, address, card, reason))

        self._in_thread(read)

    def _in_thread(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception as error:
                self._events.put(partial(lambda error, now: self._report_error(error), error))

        try:
            DaemonThread(run, "quorate-peers").start()
        except RuntimeError:  # Python is ending, and the node still has to leave
            run()

    def _read_card(self, address: str, knock: Message) -> Card:
        try:
            return network.read_card(address, self._run.secret, knock)
        except ConfigError:
            if not self._insecure or self._run.secret is None:
                raise
        return network.read_card(address, None, knock)  # the cluster is just getting its secret

    def show(self, card: Card, *, serves_clients: bool) -> None:
        """See `Host`."""
        waits_for = card.waits_for or ("" if self.pilot.phase is Phase.READY else STARTING)
        self._bulletin.post(TOPIC, to_json(card._replace(waits_for=waits_for)))
        self._bulletin.refuse_clients("" if serves_clients else f"{card.name} waits for {waits_for or STARTING}")

    def hold_votes(self) -> None:
        """See `Host`."""
        self._run.hold_votes(HOLD_SECONDS)

    def allow_votes(self) -> None:
        """See `Host`."""
        self._run.hold_votes(0)

    def report_duplicates(self, count: int, report: str) -> None:
        """See `Host`."""
        self._bulletin.post(DUPLICATES, {"count": count, "report": report} if count else {"count": 0})
        self.log(logging.ERROR if count else logging.INFO, report or "no two running nodes share an id any more")

    def hint(self, places: Mapping[int, tuple[str, str]]) -> None:
        """See `Host`."""
        body = b"".join(struct.pack("<Q", id) + encode_endpoint(*place) for id, place in places.items())
        self._run.ask(REQUEST_MEMBERS, HINTS + body, REQUEST_SECONDS)

    def carry_out(self, decision: Decision, view: View) -> None:
        """See `Host`."""
        try:
            if decision.roster is not None:
                self._write_roster(decision, view)
            if decision.transfer_to:
                self._run.ask(REQUEST_TRANSFER, struct.pack("<Q", decision.transfer_to), REQUEST_SECONDS).wait()
            elif decision.changes:
                body = BY_POLICY + encode_change(*decision.changes)[1:] + struct.pack("<Q", view.membership.index)
                self._run.ask(REQUEST_CHANGE, body, REQUEST_SECONDS).wait()
        except QuorateError as error:
            self._failures += 1
            if self._failures > 3:  # a few are usual around an election
                self._complain(f"cannot carry out a change ({decision.reason or 'of .quorate/peers'}): {error}")
        else:
            self._failures = 0
            if decision.reason:
                self.log(logging.INFO, decision.reason)

    def _write_roster(self, decision: Decision, view: View) -> None:
        def execute(command: bytes) -> Result:
            return Result.decode(self._run.propose(command, REQUEST_SECONDS).wait()[1] or b"")

        try:
            status = replace_own_key(execute, ROSTER_KEY, json.dumps(to_json(decision.roster)), self._roster_revision)
            if status is Status.LIMIT:
                raise LimitExceeded("the store is full; delete keys, or raise its limits")
        except LimitExceeded:
            # A full store must not keep the cluster from healing. Only a removal relies on this write.
            listed = dict(view.roster.sizes) if view.roster else {}
            is_needed = any(operation == REMOVE and id in listed for operation, id, _, _ in decision.changes)
            if is_needed or not (decision.changes or decision.transfer_to):
                raise
            return
        if status is not Status.OK:
            raise Rejected("the key .quorate/peers has changed meanwhile")

    def log(self, level: int, text: str) -> None:
        """See `Host`."""
        _log.log(level, text, extra={"fields": {"node": self.pilot.record.name}})
