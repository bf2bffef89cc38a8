"""A cluster upgrades to the next store version by itself."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pytest

import quorate
from node.clusters import STORE_VERSION, Cluster, until
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import RWLOCK_CAPACITY, Limit, PermitKind, Result, Status

PATIENCE = 20.0


def version(node: NativeNode) -> int:
    return int(node.status()["store"]["version"])


def test_cluster_upgrades_without_a_member_that_is_down() -> None:
    with Cluster(begins_at_clock=False) as cluster:
        for node in cluster.running:
            node.stop()
        for name in "ab":
            cluster.nodes[name].start()
        until(lambda: [version(node) for node in cluster.running] == [STORE_VERSION] * 2, PATIENCE)


def test_new_client_of_a_full_store_writes_into_the_reserve() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader()
        node.execute(commands.put("large", bytes(2000)))
        node.execute(commands.set_limits({Limit.KEYS: 1, Limit.STORE_BYTES: 1024}))
        with quorate.connect(f"quorate://{node.address}", timeout=PATIENCE) as client, client.session() as session:
            transaction = client.transaction().then(quorate.op.put("worker", b"1", owned=True))
            with pytest.raises(quorate.LimitExceeded):
                transaction.commit(session=session)
            transaction.commit(session=session, reserve=True)
            assert client.get("worker").value == b"1"


def test_leader_grants_all_waiters_without_further_writes() -> None:
    readers = 3000
    with Cluster(1) as cluster:
        node = cluster.leader()

        def ok(command: bytes) -> Result:
            result = node.execute(command, timeout=PATIENCE)
            assert result.status in (Status.OK, Status.QUEUED), result
            return result

        writer = ok(commands.session_open(b"w" * 16, 60_000)).number
        reader = ok(commands.session_open(b"r" * 16, 60_000)).number
        kind = {"kind": PermitKind.RWLOCK, "capacity": RWLOCK_CAPACITY}
        ok(commands.acquire("rw", session=writer, acquisition=1, units=RWLOCK_CAPACITY, **kind))
        waits = [
            node.propose(commands.acquire("rw", session=reader, acquisition=number, units=1, **kind), timeout=PATIENCE)
            for number in range(1, readers + 1)
        ]
        for listener in waits:
            listener.wait()
        ok(commands.release(session=writer, acquisition=1))

        def all_hold() -> bool:
            permit = node.reader.permit("rw")
            return permit is not None and permit.holders == readers

        until(all_hold, PATIENCE)


@pytest.mark.parametrize("old", [1, 2, 3])
def test_data_of_an_earlier_version_is_upgraded(tmp_path: Path, old: int) -> None:
    """The directory has a snapshot and later entries, both of that version.

    The client ``billing`` has two sessions. One holds three locks with values and owns a key, the other one waits for
    these locks and has written 50 keys.
    """
    with tarfile.open(Path(__file__).parent / "store-versions.tar.xz") as packed:
        packed.extractall(tmp_path, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))

    def started() -> NativeNode:
        data_dir = tmp_path / f"version-{old}"
        return NativeNode("a", 1, {1: ("a", "unix:/unused")}, listen=None, data_dir=data_dir, segment_bytes=1 << 20)

    def check(node: NativeNode) -> None:
        until(lambda: version(node) == STORE_VERSION, PATIENCE)
        assert node.reader.count() == 1 + 50 + 20
        assert node.reader.value("key/49") == b"399" * 20
        sessions = {session.label: session.id for session in node.reader.sessions()}
        first, second = sessions[b"billing@a"], sessions[b"billing@b"]
        for number in range(1, 4):
            permit = node.reader.permit(f"lock/{number}")
            assert permit is not None
            assert [(place.session, len(place.value)) for place in permit.queue] == [(first, 100), (second, 0)]
        # The client is above the new limits, so it gets no more.
        more = [commands.acquire("more", session=first, acquisition=9), commands.put("more", "", session=second)]
        refused = [node.execute(command, timeout=PATIENCE) for command in more]
        assert [(result.number, result.body) for result in refused] == [
            (Limit.CLIENT_PERMITS, b"billing"), (Limit.CLIENT_BYTES, b"billing")
        ]  # fmt: skip

    with started() as node:
        until(lambda: version(node) == STORE_VERSION, PATIENCE)
        node.execute(commands.set_limits({Limit.CLIENT_PERMITS: 2, Limit.CLIENT_BYTES: 200}), timeout=PATIENCE)
        check(node)
    with started() as node:
        check(node)
