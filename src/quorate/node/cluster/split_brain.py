"""The thread that keeps an empty node from founding a second cluster, and reports one that has arisen anyway.

It asks other nodes as a client does. The loop refuses the messages of another cluster by itself (`split_brain.pxi`), so
a late report loses no data. A node whose members are all connected asks none of them. A node that has found a second
cluster leaves a message there, so that both report it.

    asks ──► may found ◄──► waits      while the log is empty; it waits if a listed node has data
                 └─────┬──────┘
                       ▼
          watches for a second cluster ◄── asks or waits      as the sole member; it waits for a listed node's cluster
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import os
import queue
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, final

from quorate._process.inherited import DaemonThread
from quorate.engine.addresses import parse_address
from quorate.errors import ConfigError, NodeFailed, QuorateError
from quorate.limits import MEMBERS_MAX
from quorate.node.cluster.bulletin import Bulletin, Topics, read_bulletin
from quorate.node.cluster.joining import Welcome
from quorate.node.cluster.membership import NO_MAJORITY, OWN_VIEW, REQUEST_MEMBERS, Membership, member_id
from quorate.node.cluster.split_brain_evidence import Sighting, describe_clusters, sight
from quorate.node.cluster.unused_directory import mark_waiting

if TYPE_CHECKING:
    from quorate.node._node import NodeRun

__all__ = ["ENDLESS_SECONDS", "OTHER_CLUSTER", "WAITING", "Placement", "SplitBrainGuard", "second_cluster_reports"]

OTHER_CLUSTER: Final = "other_cluster"
"""A topic of the bulletin: how many ``nodes`` of another cluster answer, and the ``report`` about them."""
WAITING: Final = "waiting"
"""A topic of the bulletin: why this empty node founds nothing, and what to do."""
RIVAL: Final = "rival"
"""The field of a message that has the address of a node which reports its receiver as a second cluster."""

ASK_SECONDS: Final = 1.5
"""How long a round waits for silent addresses, including their DNS lookups."""
ENDLESS_SECONDS: Final = 1e9
"""For a hold on a node's votes that must not end by itself."""
EMPTY_PAUSE_SECONDS: Final = 0.25
PAUSE_SECONDS: Final = 2.0
TRUST_SECONDS: Final = 30.0
"""How long a further address is left alone after this node's own cluster has answered there."""


def second_cluster_reports(statuses: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the different reports of a second cluster in the statuses of some nodes."""
    return sorted({status.get(OTHER_CLUSTER, {}).get("report") for status in statuses} - {None})


@dataclass(frozen=True)
class Placement:
    """What a node's settings say about its place in a cluster. ``listed`` maps the others' addresses to their names."""

    id: int
    name: str
    address: str
    listening: str
    listed: Mapping[str, str]
    join: Collection[str]
    data_dir: str | os.PathLike[str] | None


@final
class SplitBrainGuard:
    """Looks for other clusters, over all runs of one node. Without ``guards_founding``, an empty node asks nobody.

    A node that follows a recovery by itself passes ``is_replaced``. That takes the topics of two bulletins, and returns
    whether the first node's cluster has lost its leader, and has been replaced by that of the second.
    """

    def __init__(
        self, *, guards_founding: bool = True, is_replaced: Callable[[Topics, Topics], bool] | None = None
    ) -> None:
        self.guards_founding: Final = guards_founding
        self.is_replaced: Final = is_replaced
        self.further_addresses: frozenset[str] = frozenset()
        self.accusers: dict[str, float] = {}
        """The addresses of nodes that report this one as a second cluster, each with the time of its last message."""
        self._ended: queue.SimpleQueue[None] = queue.SimpleQueue()  # an Event must not be set in signal handlers

    def watch(self, addresses: Iterable[str]) -> None:
        """Replace the further addresses, at which a founded node of another cluster counts whatever its name."""
        self.further_addresses = frozenset(addresses)

    def hear(self, message: bytes) -> None:
        """Take a message that the reader of the bulletin has left, if it is one of another guard."""
        with contextlib.suppress(ValueError, RecursionError, KeyError, TypeError, ConfigError):
            address, now = str(parse_address(str(json.loads(message)[RIVAL]))), time.monotonic()
            recent = {other: at for other, at in self.accusers.items() if now - at < TRUST_SECONDS}
            self.accusers = recent | {address: now} if len(recent) < MEMBERS_MAX or address in recent else recent

    def begin(self, run: NodeRun, placement: Placement, bulletin: Bulletin) -> None:
        """Start the thread. Call this before the run starts, so that it cannot vote before it has asked."""
        self.end()
        self._ended = queue.SimpleQueue()
        watch = _Watch(self, run, placement, bulletin, self._ended)
        DaemonThread(watch.run, f"quorate-split-brain-{placement.name}").start()

    def end(self) -> None:
        """Stop the thread. May be called again."""
        self._ended.put(None)


@final
class _Watch:
    """The state of the thread for one run. It does not keep the run alive."""

    def __init__(
        self,
        guard: SplitBrainGuard,
        run: NodeRun,
        placement: Placement,
        bulletin: Bulletin,
        ended: queue.SimpleQueue[None],
    ) -> None:
        self._guard = guard
        self._run = weakref.ref(run)
        self._placement = placement
        self._bulletin = bulletin
        self._ended = ended
        self._asking: dict[str, threading.Thread] = {}
        self._founded: dict[str, Sighting] = {}  # the listed nodes because of which this one founds nothing
        self._callers: dict[str, int] = {}  # those of the last report, with the id that they asked for
        self._trusted_until: dict[str, float] = {}
        self._is_guarding = guard.guards_founding and bool(placement.listed or placement.join)
        run.hold_founding(self._is_guarding)
        is_alone = run.progress()[1] > 0 and len(Membership.decode(run.member_list()).members) == 1
        self._holds_votes = self._is_guarding and is_alone
        if self._holds_votes:
            run.hold_votes(ENDLESS_SECONDS)
        bulletin.post(OTHER_CLUSTER, {"nodes": 0})
        if WAITING in bulletin.topics:
            bulletin.post(WAITING, None)
            bulletin.refuse_clients("")

    def run(self) -> None:
        self._warn_of_loopback()
        pause = 0.0 if self._is_guarding else EMPTY_PAUSE_SECONDS
        while True:
            with contextlib.suppress(queue.Empty):
                self._ended.get(timeout=max(pause, 0))
                return
            try:
                if self._holds_votes:
                    self._guard_start()
                elif self._is_guarding:
                    self._guard_founding()
                else:
                    self._look_for_other_cluster()
            except NodeFailed:
                return
            except QuorateError, RuntimeError:
                pass  # the node is too busy to answer, or the system has no thread left
            pause = EMPTY_PAUSE_SECONDS if self._is_guarding and not self._founded else PAUSE_SECONDS

    def _running(self) -> NodeRun:
        run = self._run()
        if run is None or not run.alive:
            raise NodeFailed("the node has stopped")
        return run

    def _own_sighting(self) -> Sighting:
        run = self._running()
        applied = run.progress()[2]
        cluster, fingerprint = run.founding()
        welcome = Welcome(cluster, self._placement.id, 0, (), applied, fingerprint)
        membership, address = Membership.decode(run.member_list()), self._placement.address
        if (own := membership.find(self._placement.id)) and parse_address(address).host in ("0.0.0.0", "::"):
            address = own.address or address
        return Sighting(address, welcome, membership)

    def _ask(self, addresses: Iterable[str]) -> list[Sighting]:
        """Ask all addresses at once. A DNS lookup has no timeout, so an address has at most one thread."""
        secret = self._running().secret
        sightings: list[Sighting] = []

        def ask(address: str) -> None:
            with contextlib.suppress(QuorateError, OSError, ValueError):
                sightings.append(sight(address, secret, ASK_SECONDS))

        deadline = time.monotonic() + ASK_SECONDS
        self._asking = {address: thread for address, thread in self._asking.items() if thread.is_alive()}
        for address in set(addresses) - set(self._asking):
            self._asking[address] = DaemonThread(functools.partial(ask, address), "quorate-ask")
            self._asking[address].start()
        for thread in self._asking.values():
            thread.join(max(deadline - time.monotonic(), 0.0))
        return sorted(sightings, key=str)

    def _log(self, level: int, text: str) -> None:
        logging.getLogger("quorate.node").log(level, text, extra={"fields": {"node": self._placement.name}})

    def _warn_of_loopback(self) -> None:
        """Debian gives the name of a host the address 127.0.1.1, where the other members look for it in vain."""
        given, bound = parse_address(self._placement.address), parse_address(self._placement.listening)
        if bound.path is None and given.host not in ("", "localhost", "127.0.0.1", bound.host) and bound.is_local():
            self._log(
                logging.WARNING,
                f"this node's address is {given}, but it listens on {bound}, which other hosts cannot reach; if they "
                f"have to, correct /etc/hosts, or name {given} in --members and add --listen 0.0.0.0:{bound.port}",
            )

    # A sole member, whose directory was recovered, was restored, or has run alone

    def _guard_start(self) -> None:
        """Let this node elect itself, unless a node of its settings serves another cluster, or is about to."""
        own, listed, join = self._own_sighting(), self._placement.listed, self._placement.join
        self._founded = {
            other.address: other
            for other in self._ask([*listed, *join])
            if other.is_founded and other.is_apart_from(own)
            if other.address in join or other.name == listed[other.address]
            if other.welcome.leader or len(other.membership.members) == 1
        }
        if self._founded:  # it does not refuse clients, because the other node asks as one
            self._report_waiting(
                f"its data directory is a cluster of its own, but {', '.join(map(str, self._founded.values()))} has "
                "another. To join that one, start this node with an empty directory. To keep this one, stop the other, "
                f"or remove it from {'--join' if join else '--members'}"
            )
        else:
            self._holds_votes = False
            self._running().hold_votes(0)

    # An empty node

    def _guard_founding(self) -> None:
        if self._running().progress()[1]:
            self._is_guarding = False
            mark_waiting(self._placement.data_dir, waits=False)
            self._report_waiting(None)
            return
        if self._placement.join:
            self._check_joining()
            return
        listed = self._placement.listed
        for sighting in self._ask(listed):  # a node that falls silent still has its data, so it stays in the way
            if sighting.is_founded and sighting.name == listed[sighting.address]:
                self._founded[sighting.address] = sighting
            else:
                self._founded.pop(sighting.address, None)
        self._running().hold_founding(bool(self._founded))
        own = self._own_sighting()
        foreign = [sighting for sighting in self._founded.values() if sighting.is_apart_from(own)]
        if len(foreign) < len(self._founded):
            self._report_waiting(self._describe_lost_data())
        elif foreign:
            # Clients that learned this node's cluster id would refuse the real cluster.
            self._report_waiting(self._describe_joining(foreign[0]), refuses_clients=True)
        else:
            self._report_waiting(None)

    def _check_joining(self) -> None:
        """Report an empty directory that has the id of another cluster than the one that this node should join."""
        own = self._own_sighting()
        self._founded = {node.address: node for node in self._ask(self._placement.join) if node.is_founded}
        if self._founded and all(map(own.is_apart_from, self._founded.values())):
            reason = "its data directory is empty, but was made for another cluster; restart this node to join"
            self._report_waiting(reason, refuses_clients=True)
        else:
            self._report_waiting(None)

    def _describe_joining(self, member: Sighting) -> str:
        name, address = self._placement.name, self._placement.address
        advice = f"{member.name} already has a cluster. To join it, restart this node with `--join {member.address} "
        advice += f"--listen {address}` in place of --members"
        if not member.welcome.leader:
            return f"{advice}, once that cluster has a leader"
        known = member.membership.find(name)
        removal = f"quorate members remove {name}; " if known is not None and known.incarnation else ""
        return f"{advice}, and run `{removal}quorate members add {name} {address} --promote`"

    def _describe_lost_data(self) -> str | None:
        """Explain the wait of a member that has lost its data, unless a leader can add it again."""
        members = self._founded.values()
        if self._running().progress()[3] != "refused" or any(member.welcome.leader for member in members):
            return None
        return f"this node has lost its data, which is still on {', '.join(map(str, members))}. {NO_MAJORITY}"

    def _report_waiting(self, reason: str | None, *, refuses_clients: bool = False) -> None:
        if reason == self._bulletin.topics.get(WAITING):
            return
        if reason is not None:
            mark_waiting(self._placement.data_dir, waits=True)
        self._bulletin.refuse_clients(reason if reason and refuses_clients else "")
        self._bulletin.post(WAITING, reason)
        if reason is not None:
            self._log(logging.ERROR, f"this node waits instead of forming a cluster: {reason}")

    # A second cluster

    def _look_for_other_cluster(self) -> None:
        own, placement, now = self._own_sighting(), self._placement, time.monotonic()
        if not own.is_founded:
            return
        missing = self._missing_members(own)
        unknown = {address: name for address, name in placement.listed.items() if not own.membership.find(name)}
        callers = self._callers | self._running().take_foreign_callers()
        further = set(self._guard.further_addresses)
        if placement.id != member_id(placement.name) or len(own.membership.members) == 1:
            further.update(placement.join)  # after a node has joined, these addresses may pass to strangers
        if self._guard.guards_founding:  # otherwise the pilot takes the messages, and passes them on
            for message in self._running().take_messages():
                self._guard.hear(message)
        accusers = {address for address, at in self._guard.accusers.items() if now - at < TRUST_SECONDS}
        self._trusted_until = {address: until for address, until in self._trusted_until.items() if until > now}

        def is_in_our_place(other: Sighting) -> bool:
            """Tell a second cluster from a stranger's that has only inherited an address."""
            if other.address in further or (other.address, other.name) in missing:
                return True
            namesake = other.membership.find(placement.name)
            return namesake is not None and (
                (other.address, other.name) in unknown.items() or callers.get(other.address) == namesake.id
            )

        others = []
        addresses = {*further, *unknown}.difference(self._trusted_until).union(callers, dict(missing), accusers)
        for sighting in self._ask(addresses):
            if not sighting.is_founded:
                continue
            is_copy = sighting.welcome.node == placement.id and sighting.address in self._guard.further_addresses
            if not is_copy and not sighting.is_apart_from(own):
                self._trusted_until[sighting.address] = now + TRUST_SECONDS
            elif is_in_our_place(sighting) and not self._is_recovery(sighting):
                others.append(sighting)
                self._accuse(sighting, own)
            elif sighting.address in accusers:  # not in return, or the two would keep each other's report alive
                others.append(sighting)
        self._callers = {other.address: callers[other.address] for other in others if other.address in callers}
        self._report_others(list({(other.welcome.cluster, other.welcome.node): other for other in others}.values()))

    def _is_recovery(self, other: Sighting) -> bool:
        """Return whether one of the two nodes is about to follow the other. Until then, it grants no lock."""
        if (is_replaced := self._guard.is_replaced) is None:
            return False
        try:
            welcome, theirs = read_bulletin(parse_address(other.address), self._running().secret, ASK_SECONDS)
        except ConfigError, OSError:
            return True  # it may be restarting to follow; otherwise the next round reports it
        ours = self._bulletin.topics
        self._running()  # after a restart, the bulletin is that of the next run
        return welcome.cluster != other.welcome.cluster or is_replaced(ours, theirs) or is_replaced(theirs, ours)

    def _accuse(self, other: Sighting, own: Sighting) -> None:
        message = json.dumps({RIVAL: own.address}).encode()
        with contextlib.suppress(QuorateError, OSError):  # the next round repeats it
            read_bulletin(parse_address(other.address), self._running().secret, ASK_SECONDS, message)

    def _missing_members(self, own: Sighting) -> set[tuple[str, str]]:
        """Return (address, name) for each place at which a member without a connection is expected."""
        run = self._running()
        if run.status()["connections"]["members"] + 1 == len(own.membership.members):
            return set()
        _, answer = run.ask(REQUEST_MEMBERS, OWN_VIEW, ASK_SECONDS).wait()
        members = [member for member in Membership.decode(answer or b"").members if not member.connected]
        names = {member.name for member in members}
        listed = {(address, name) for address, name in self._placement.listed.items() if name in names}
        return listed | {(member.address, member.name) for member in members}

    def _report_others(self, others: list[Sighting]) -> None:
        own = self._own_sighting()
        report = describe_clusters([own], others) if others else None
        if report and any(other.address in self._placement.join for other in others):
            report = f"--join has no effect, because the data directory already belongs to a cluster; {report}"
        if report == self._bulletin.topics[OTHER_CLUSTER].get("report"):
            return
        if report is None:
            self._bulletin.post(OTHER_CLUSTER, {"nodes": 0})
            self._log(logging.INFO, "the other cluster no longer answers")
        else:
            self._bulletin.post(OTHER_CLUSTER, {"nodes": len(others), "report": report})
            self._log(logging.ERROR, report)
