"""The faults of a real cluster: each kind is a method that begins the fault and returns a function that ends it.

The schedule says what to do. This file finds a victim in the cluster as it is, and records what was done. An error that
a fault must not cause is recorded too, and fails the run.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import random
import shutil
import time
from collections.abc import Callable
from typing import Any, Final

from quorate.errors import NodeFailed, QuorateError, StorageError
from quorate.testing.child_process import Child, ChildFailed
from quorate.testing.postgres import PostgresPair, PostgresServer
from quorate.testing.torture import damage, host
from quorate.testing.torture.alarms import Alarms
from quorate.testing.torture.cluster import Cluster, ClusterNode
from quorate.testing.torture.proxy import CLIENT
from quorate.testing.torture.record import Record
from quorate.testing.torture.schedule import ALONE, PlannedFault
from quorate.testing.torture.workers import Workers
from quorate.testing.torture.workloads.locks import Locks

__all__ = ["FaultInjector", "disturb_holder"]

READY_SECONDS: Final = 60.0
CHANGE_SECONDS: Final = 60.0
"""Timeout of a membership change under load."""
REQUEST_SECONDS: Final = 30.0
"""Timeout of a request to a node's process. Generous, because the machine may be busy."""
UNSYNCED_SECONDS: Final = 0.4
"""How long a node writes without a sync before it is killed."""

End = Callable[[], None]


def _nothing() -> None:
    """The end of a fault that is over when its method returns."""


def disturb_holder(url: str, record: Record, children: contextlib.ExitStack, *, kills: bool) -> End:
    """Kill or pause a client that holds a lock of the workload ``locks``.

    If it is killed, the next client in the queue gets the lock. If it is paused for longer than its lease, the
    cluster must refuse its next write, although this client still believes that it holds the lock.
    """
    name, lease = Locks.NAMES[0], Locks.LEASE
    child = Child("holder", "quorate.testing.torture.holder")
    children.callback(child.stop, kill=True)
    child.start({"url": url})
    token = _holder_operation(record, child, name, "acquire", None, command="acquire", lease=lease, timeout=10.0)
    if token is None or kills:
        child.stop(kill=True)
        return _nothing
    child.pause()

    def end() -> None:
        child.resume()
        _holder_operation(
            record, child, name, "guarded", token, command="put", token=token, key=f"{name}/guarded", value=str(token)
        )
        child.stop(kill=True)

    return end


def _holder_operation(record: Record, child: Child, name: str, kind: str, argument: Any, **request: Any) -> Any:
    """Let the holder do something, and record it like the operations of other clients. Return its result."""
    number = record.invoke("holder", Locks.name, name, kind, argument)
    try:
        result = child.ask({"name": name, **request}, 60.0)["result"]
    except ChildFailed as error:
        record.reply(number, error.reply["outcome"], error=error.reply["error"])
        return None
    record.reply(number, "ok", result)
    return result


class FaultInjector:
    """Carries out the schedule. Use it only in the thread that started the processes.

    ``client`` changes the members. The methods of the kinds have the names in :data:`schedule.FAULTS`.
    """

    def __init__(
        self,
        cluster: Cluster,
        client: Any,
        record: Record,
        workers: Workers | None = None,
        alarms: Alarms | None = None,
    ) -> None:
        self.cluster = cluster
        self.client = client
        self.record = record
        self.workers = workers
        self.alarms = alarms or Alarms(record)
        self._ends: dict[int, tuple[PlannedFault, End]] = {}
        self._children = contextlib.ExitStack()

    # One fault

    def begin(self, planned: PlannedFault) -> None:
        """Begin a fault and record it."""
        self.check_nodes()
        if planned.kind in ALONE:
            self._wait_ready()
        victim = self._choose_victim(planned)
        if victim is None:
            self.record.add("skipped", number=planned.number, kind=planned.kind, reason="no running node is suitable")
            return
        self.record.add(
            "fault", number=planned.number, kind=planned.kind, node=victim.name, planned=planned.seconds,
            details=planned.details,
        )  # fmt: skip
        try:
            end: End = getattr(self, planned.kind)(planned, victim)
        except (QuorateError, OSError) as error:
            self._record_error(planned.kind, error, victim)
            end = functools.partial(self._restore, victim)
        self._ends[planned.number] = (planned, end)

    def end(self, planned: PlannedFault) -> None:
        """End a fault."""
        if planned.number not in self._ends:
            return
        try:
            self._ends.pop(planned.number)[1]()
        except (QuorateError, OSError) as error:
            self._record_error(planned.kind, error)
        self.record.add("healed", number=planned.number, kind=planned.kind)

    def heal(self) -> None:
        """End all faults, and wait until the whole cluster has recovered. Raises NoQuorum if it does not."""
        for planned, _ in list(self._ends.values()):
            self.end(planned)
        self.cluster.network.mend()
        for node in list(self.cluster.nodes.values()):
            if node.child.paused:
                node.child.resume()
            with contextlib.suppress(QuorateError):
                node.child.ask({"command": "clear_faults"}, REQUEST_SECONDS)
            self._restore(node)
        self.cluster.wait_ready(READY_SECONDS)

    def close(self) -> None:
        """End the processes that faults have started."""
        self._children.close()

    def check_nodes(self) -> None:
        """Record the alarms of the running nodes, and those that have stopped without a reason."""
        for node in self.cluster.running:
            with contextlib.suppress(QuorateError):
                self._check_node(node)

    def _check_node(self, node: ClusterNode) -> None:
        try:
            self.alarms.observe(node, lambda: self.cluster.status(node))
        except ChildFailed as failure:
            if not node.may_fail:
                self._record_error("a node has stopped", failure, node)
            raise

    def _record_error(self, kind: str, error: BaseException | str, node: ClusterNode | None = None) -> None:
        self.record.add_error(kind, error, node=node.name if node else None, log=node.log_tail() if node else "")

    def _choose_victim(self, planned: PlannedFault) -> ClusterNode | None:
        running = self.cluster.running
        if not running:
            return None
        leader = self.cluster.leader()
        if planned.victim == "leader" and leader is not None:
            return leader
        if planned.victim == "follower":
            running = [node for node in running if node is not leader] or running
        return running[int(planned.draw * len(running))]

    def _wait_ready(self) -> None:
        with contextlib.suppress(QuorateError):
            self.cluster.wait_ready(READY_SECONDS)

    def _restore(self, node: ClusterNode) -> None:
        """Start a member again if its process has ended, or if the node in it has failed."""
        if self.cluster.nodes.get(node.name) is not node:
            return
        if node.running:
            try:
                self._check_node(node)
            except NodeFailed:
                node.child.stop(kill=True)
        try:
            self.cluster.ensure_running(node)
        except QuorateError as error:
            self._record_error("start", error, node)

    # Processes

    def kill(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Kill a node. It starts again with the same data."""
        victim.child.stop(kill=True)
        return lambda: self._restore(victim)

    def power(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Kill all nodes at once. In half of the cases their disks lose part of what was not synced."""
        nodes = list(self.cluster.nodes.values())
        unsynced: dict[str, Any] = {}
        if planned.details["tears"]:
            # While the syncs hang, no client gets an acknowledgement. So the writes that are lost are not missed.
            for node in nodes:
                node.child.ask({"command": "hang_sync", "seconds": 30.0}, REQUEST_SECONDS)
            time.sleep(UNSYNCED_SECONDS)
            for node in nodes:
                unsynced[node.name] = node.child.ask({"command": "written"}, REQUEST_SECONDS)["written"]
        for node in nodes:
            if node.child.process is not None:
                node.child.process.kill()
        for node in nodes:
            node.child.stop(kill=True)
        for node in nodes:
            if node.name in unsynced:
                self._tear_last_write(planned, node, unsynced[node.name])

        def end() -> None:
            for node in nodes:
                self.cluster.start_node(node)
            for node in nodes:
                try:
                    node.child.reply(READY_SECONDS)
                except QuorateError as error:
                    self._record_error("start", error, node)

        return end

    def restart(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Stop a node in an orderly way."""
        victim.child.stop()
        return lambda: self._restore(victim)

    def rolling(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Restart the nodes one after the other, each after the one before has caught up."""
        for node in list(self.cluster.nodes.values()):
            node.child.stop()
            self._restore(node)
            self._wait_ready()
        return _nothing

    def pause(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Pause a node."""
        process = victim.child.process
        victim.child.pause()

        def end() -> None:
            if victim.child.process is process:
                victim.child.resume()

        return end

    def gil(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Let a node's process hold its GIL, and do not wait for the reply."""
        victim.child.send({"command": "hold_gil", "seconds": planned.seconds})
        return _nothing

    def holder(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """See :func:`disturb_holder`."""
        return disturb_holder(self.cluster.url, self.record, self._children, kills=planned.details["kills"])

    def worker(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Kill, stop or pause a worker of the app. Afterwards it takes over components again."""
        assert self.workers is not None, "a run without workers has no faults of this kind"
        children = self.workers.children
        return self.workers.disturb(children[int(planned.draw * len(children))], planned.details["how"])

    def database(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Kill, stop or pause the PostgreSQL server that has the state of the app."""
        database = self.workers.database if self.workers else None
        assert isinstance(database, PostgresServer), "only a run with a single server has faults of this kind"
        getattr(database, planned.details["how"])()
        return database.resume if planned.details["how"] == "pause" else database.restart

    def promotion(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Kill or pause the primary, or stop the standby so that commits stay unconfirmed. Then promote the standby."""
        pair, how = self.workers.database if self.workers else None, planned.details["how"]
        assert isinstance(pair, PostgresPair), "only a run with a standby has faults of this kind"
        getattr(pair.standby if how == "stop" else pair.primary, how)()
        return pair.fail_over

    def transfer(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Transfer the leadership to the follower that has most of the log."""
        with contextlib.suppress(QuorateError):  # during other faults this may fail
            self.client.transfer_leadership(timeout=5.0)
        return _nothing

    # Network

    def _set(self, pairs: list[tuple[str, str]], *, breaks: bool = False, **fate: Any) -> End:
        self.cluster.network.set(pairs, breaks=breaks, **fate)
        return lambda: self.cluster.network.mend(pairs, *fate)

    def _cut(self, planned: PlannedFault, links: list[tuple[ClusterNode, ClusterNode]], *, both: bool = True) -> End:
        pairs = [(source.name, target.name) for source, target in links]
        if both:
            pairs += [(target, source) for source, target in pairs]
        return self._set(pairs, breaks=planned.details["breaks"], cut=True)

    def _shuffled_nodes(self, planned: PlannedFault, victim: ClusterNode) -> list[ClusterNode]:
        """Return all members in an order that the seed decides, with the victim first."""
        others = [node for node in self.cluster.nodes.values() if node is not victim]
        random.Random(planned.details["seed"]).shuffle(others)
        return [victim, *others]

    def partition(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Separate a minority, with the victim, from a majority."""
        nodes = self._shuffled_nodes(planned, victim)
        size = max((len(nodes) - 1) // 2, 1)
        return self._cut(planned, [(node, other) for node in nodes[:size] for other in nodes[size:]])

    def isolate(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Separate the victim from all others."""
        return self._cut(planned, [(victim, other) for other in self._shuffled_nodes(planned, victim)[1:]])

    def one_way(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Drop all messages to the victim, or all messages from it."""
        others = self._shuffled_nodes(planned, victim)[1:]
        inward = planned.details["inward"]
        links = [(other, victim) if inward else (victim, other) for other in others]
        return self._cut(planned, links, both=False)

    def bridge(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Separate two halves that the victim can still reach."""
        others = self._shuffled_nodes(planned, victim)[1:]
        half = len(others) // 2
        return self._cut(planned, [(node, other) for node in others[:half] for other in others[half:]])

    def ring(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Put the nodes in a circle where each reaches only its neighbors, which together with it are a majority."""
        nodes = self._shuffled_nodes(planned, victim)
        count = len(nodes)
        reach = (count // 2 + 1) // 2  # on each side
        links = [
            (nodes[i], nodes[j])
            for i in range(count)
            for j in range(i + 1, count)
            if min(j - i, count - (j - i)) > reach
        ]
        if not links:  # with three nodes, all are neighbors: make a chain instead
            links = [(nodes[-1], nodes[0])]
        return self._cut(planned, links)

    def _all_pairs(self, *, with_clients: bool) -> list[tuple[str, str]]:
        names = [*self.cluster.nodes, *([CLIENT] if with_clients else [])]
        return [(source, target) for source in names for target in names if source != target]

    def delay(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Delay all messages."""
        pairs = self._all_pairs(with_clients=planned.details["clients"])
        return self._set(pairs, delay_ms=planned.details["delay_ms"])

    def loss(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Lose packets and reset connections everywhere, also those of clients."""
        pairs = self._all_pairs(with_clients=True)
        return self._set(pairs, loss=planned.details["loss"], resets=planned.details["resets"])

    # Disks

    def _spoil_disk(self, victim: ClusterNode, command: str, **fields: Any) -> End:
        """Make operations of the storage slow or fail in one node."""
        victim.may_fail = victim.may_fail or command == "fail"
        victim.child.ask({"command": command, **fields}, REQUEST_SECONDS)
        process = victim.child.process

        def end() -> None:
            if victim.child.process is process and victim.running:
                with contextlib.suppress(NodeFailed):
                    victim.child.ask({"command": "clear_faults"}, REQUEST_SECONDS)
            self._restore(victim)

        return end

    def slow_sync(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Make each sync of a node slow."""
        return self._spoil_disk(victim, "slow", operation="sync", seconds=planned.details["sync_seconds"])

    def failing_sync(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Fail a sync with EIO. The node must stop, because the kernel may have dropped the data."""
        return self._spoil_disk(victim, "fail", operation="sync", error=errno.EIO)

    def full_disk(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Fill the small file system. Where there is none, a node cannot create new segments of its log."""
        node = next((node for node in self.cluster.running if node.has_small_disk), None)
        if node is None:
            return self._spoil_disk(victim, "fail", operation="allocate", error=errno.ENOSPC)
        node.may_fail = True
        self.record.add("note", node=node.name, text=f"filled {damage.fill_disk(node.ballast)} bytes")

        def end() -> None:
            node.ballast.unlink(missing_ok=True)
            self._restore(node)

        return end

    def torn(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Kill a node, and lose part of what it had written but not synced, as a power loss does."""
        victim.child.ask({"command": "hang_sync", "seconds": 30.0}, REQUEST_SECONDS)
        time.sleep(UNSYNCED_SECONDS)
        unsynced = victim.child.ask({"command": "written"}, REQUEST_SECONDS)["written"]
        victim.child.stop(kill=True)
        self._tear_last_write(planned, victim, unsynced)
        return lambda: self._restore(victim)

    def _tear_last_write(self, planned: PlannedFault, node: ClusterNode, unsynced: list[tuple[int, str]]) -> None:
        writes = [(offset, bytes.fromhex(data)) for offset, data in unsynced]
        lost = damage.tear_last_write(node.data, writes, random.Random(planned.details["seed"]))
        self.record.add("note", node=node.name, text=lost or "there was nothing unsynced")

    def flip(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Flip a bit in the log of a stopped node.

        The node must refuse to start and say where the damage is. Then a new member replaces it.
        """
        victim.child.stop(kill=True)
        position = damage.flip_bit(victim.data, random.Random(planned.details["seed"]))
        self.record.add("note", node=victim.name, text=f"flipped a bit: {position}")

        def end() -> None:
            self.cluster.start_node(victim)
            try:
                victim.child.reply(READY_SECONDS)
            except ChildFailed as failure:
                reply = failure.reply
                error: str = reply["error"]
                if StorageError.__name__ in error and reply.get("file") and reply.get("offset") is not None:
                    self.record.add("refused", what="flip", node=victim.name, error=error)
                else:
                    self._record_error("flip", error, victim)
            else:
                self._record_error("flip", f"started on a damaged log: {position}", victim)
            victim.child.stop(kill=True)
            replacement = self.cluster.replace(self.client, victim, CHANGE_SECONDS)
            self.record.add("note", node=victim.name, text=f"replaced by {replacement.name}")

        return end

    def rollback(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Copy the directory of a node, let the node acknowledge more, and start it again from the copy.

        Raft survives that only if a majority keeps every committed entry and every vote. So before the node returns,
        all the others apply a write that they have committed without it. That puts them past all that it has promised.
        """
        copy = self.cluster.directory / f"copy-{planned.number}"
        victim.copy_data(copy)
        time.sleep(planned.details["age_seconds"])
        self._write_everywhere()
        self.check_nodes()
        victim.child.stop(kill=True)
        self._write_everywhere()
        shutil.rmtree(victim.data)
        shutil.move(copy, victim.data)
        self.cluster.ensure_running(victim)
        self._write_everywhere()
        self.check_nodes()
        return _nothing

    def _write_everywhere(self) -> None:
        """Commit a write, and wait until all running nodes have applied it."""
        self.client.put("torture/rollback", b"", timeout=READY_SECONDS)
        self.cluster.wait_ready(READY_SECONDS, self.cluster.running)

    # Clocks and members

    def clock(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Let the wall clock of a node jump. libfaketime reads the offset from a file."""
        host.set_clock(victim.home, planned.details["jump_seconds"])
        return lambda: host.set_clock(victim.home, 0)

    def membership(self, planned: PlannedFault, victim: ClusterNode) -> End:
        """Add a member, and then remove the victim, so that there are never fewer voters than before."""
        new_member = self.cluster.add(self.client, CHANGE_SECONDS)
        self.record.add("note", node=new_member.name, text="added")
        if self.workers is not None:
            self.workers.url = self.cluster.url
        self.cluster.remove(self.client, victim, CHANGE_SECONDS)
        self.record.add("note", node=victim.name, text="removed")
        return _nothing
