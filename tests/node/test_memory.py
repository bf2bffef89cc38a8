"""Reading a memory limit, and fitting the store into it. test_memory_cgroups.py has real limits."""

import contextlib
import dataclasses
import itertools
import json
import random

import pytest

import quorate
from cli.running import PATIENCE
from node.clusters import PATIENT, Cluster, free_sockets
from polling import until
from quorate.errors import ConfigError, LimitExceeded, Overloaded, Rejected
from quorate.node import memory, memory_guard
from quorate.node.cluster.own_keys import replace_own_key
from quorate.node.memory import MIB, MemoryBudget, read_memory_limit, read_memory_use
from quorate.node.memory_guard import SAMPLES, MemoryGuard, MemoryRecord, ProgramShare, plan_limit
from quorate.node.node import NativeNode, address_of
from quorate.store import commands
from quorate.store.views import Status

SMALL = MemoryBudget(64 * MIB)
V1, V2 = "cgroup cgroup rw,memory", "cgroup2 cgroup2 rw"


def write_cgroups(folder, group, root, kind, files):
    mount = f"40 36 0:36 {root} {folder}/c\\040g rw shared:4 - {kind}"
    for name, text in {"cgroup": group, "mountinfo": mount, **{f"c g/{name}": files[name] for name in files}}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text + "\n", encoding="utf-8")


@pytest.mark.parametrize(
    ("group", "root", "kind", "files", "expected"),
    [
        ("0::/", "/", V2, {"memory.max": "5"}, 5),
        ("0::/", "/", V2, {"memory.max": "max", "memory.high": "max"}, None),
        ("0::/a/b", "/", V2, {"a/b/memory.max": "9", "a/memory.max": "7", "c/memory.max": "1"}, 7),
        ("0::/a", "/", V2, {"a/memory.max": "9", "a/memory.high": "8"}, 8),
        ("0::/a", "/other", V2, {"memory.max": "5"}, None),
        ("4:memory:/docker/a\n3:cpu:/\n0::/", "/docker/a", V1, {"memory.limit_in_bytes": "5"}, 5),
        ("4:memory:/", "/", V1, {"memory.stat": "rss 1\nhierarchical_memory_limit 6"}, 6),
        ("4:memory:/", "/", V1, {"memory.limit_in_bytes": "9223372036854771712"}, None),
    ],
)
def test_limit_is_read_from_either_version(tmp_path, group, root, kind, files, expected):
    assert read_memory_limit(tmp_path) is None
    write_cgroups(tmp_path, group, root, kind, files)
    assert read_memory_limit(tmp_path) == expected


@pytest.mark.parametrize(
    ("group", "kind", "limit", "inner", "outer"),
    [
        ("0::/a/b", V2, "memory.max", "anon 1", "anon 30\nfile 500\nshmem 4"),
        (
            "4:memory:/a/b",
            V1,
            "memory.limit_in_bytes",
            "hierarchical_memory_limit 99\ntotal_rss 1",
            "rss 0\nshmem 0\ntotal_cache 500\ntotal_rss 30\ntotal_shmem 4",
        ),
    ],
)
def test_use_is_that_of_the_group_with_the_limit(tmp_path, group, kind, limit, inner, outer):
    assert read_memory_use(tmp_path) == 0
    write_cgroups(tmp_path, group, "/", kind, {f"a/{limit}": "99", "a/memory.stat": outer, "a/b/memory.stat": inner})
    assert (read_memory_use(tmp_path), read_memory_use(tmp_path, with_tmpfs=False)) == (34, 30)


def test_limit_of_the_operator_survives_changes_and_crashes():
    draw = random.Random(1)
    record, limit, wanted = MemoryRecord(), 4096 * MIB, 4096 * MIB
    for _ in range(5000):
        if draw.random() < 0.05:
            limit = wanted = draw.randint(1, 200) * MIB
        capacities = {id: draw.randint(4, 99) * MIB for id in range(draw.randrange(4))}
        used = draw.randrange(120 * MIB)
        record, target = plan_limit(record, capacities, limit, used)
        assert record.wanted == wanted >= target
        assert target < max(used, min(capacities.values())) if capacities else target == wanted
        assert plan_limit(record, capacities, target, used) == (record, target)
        if draw.random() < 0.3:  # otherwise the node dies between its two writes
            limit = target


@pytest.fixture
def first():
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
        yield node


@pytest.fixture
def client(first):
    with quorate.connect(f"quorate://{first.address}", timeout=PATIENCE) as client:
        yield client


def newcomer(first, folder, budget):
    options = {"data_dir": folder / "b", "memory": budget, "memory_guard": MemoryGuard()}
    return NativeNode("b", None, {}, join=[first.address], listen=f"unix:{folder}/s", **options)


def fill(client, count):
    for number in range(count):
        client.put(f"large/{number}", bytes(MIB))


def test_smallest_member_limits_the_store_until_it_has_grown(first, client, tmp_path_factory):
    folder = tmp_path_factory.mktemp("b")
    with newcomer(first, folder, SMALL) as node:
        client.add_member("b", node.address, promote=False)
        until(lambda: client.limits()["store_bytes"] < SMALL.capacity)
        client.set_limits(store_bytes=100 * MIB)
        until(lambda: client.limits()["store_bytes"] < SMALL.capacity)
    with pytest.raises(LimitExceeded, match="more memory"):
        fill(client, 5)
    with newcomer(first, folder, None) as node:
        until(lambda: client.limits()["store_bytes"] == 100 * MIB)


def test_small_member_that_has_left_limits_the_store_no_more(first, client, tmp_path_factory):
    wanted = client.limits()["store_bytes"]
    with newcomer(first, tmp_path_factory.mktemp("b"), SMALL) as node:
        client.add_member("b", node.address, promote=False)
        until(lambda: client.limits()["store_bytes"] < SMALL.capacity)
    client.remove_member("b")
    until(lambda: client.limits()["store_bytes"] == wanted)
    fill(client, 9)


def test_small_newcomer_is_refused(first, client, tmp_path_factory):
    with newcomer(first, tmp_path_factory.mktemp("b"), SMALL) as node:
        fill(client, 9)
        with pytest.raises(Rejected, match=r"room for a store of 8\.0 MiB, and the store has 9\.0 MiB"):
            client.add_member("b", node.address)
    with pytest.raises(ConfigError, match="cannot join: its memory limit"):
        newcomer(first, tmp_path_factory.mktemp("b"), SMALL).start()


def test_node_with_a_budget_does_not_warn_of_its_reserve(caplog):
    with (
        Cluster(1, memory=SMALL) as cluster,
        quorate.connect(f"quorate://{cluster.leader().address}") as client,
    ):
        fill(client, 5)
        assert client.status()["store"]["bytes"] > SMALL.capacity
        cluster.leader()._warnings._check_memory(client.status()["store"]["bytes"])
        assert "may run out of memory" not in caplog.text
        fill(client, 9)
        until(lambda: "may run out of memory" in caplog.text)


@pytest.mark.parametrize("kind", ["plain", "shared", "peers", "local"])
def test_embedded_store_gets_what_its_program_leaves(monkeypatch, tmp_path_factory, kind):
    limit = in_use = 512 * MIB
    monkeypatch.setattr(memory, "read_memory_limit", lambda: limit)
    monkeypatch.setattr(memory_guard, "read_memory_use", lambda with_tmpfs: in_use)
    with contextlib.ExitStack() as stack:
        if kind == "local":
            client = stack.enter_context(quorate.local())
        else:
            listener = free_sockets(1)[0]
            peers = {"peers": address_of(listener), "size": 1} if kind == "peers" else {}
            folder = tmp_path_factory.mktemp("a")
            node = quorate.Node("a", data_dir=folder, listen=listener, shared=kind == "shared", **peers)
            stack.enter_context(node).wait_ready(PATIENCE)
            client = stack.enter_context(node.client())
        wanted = client.limits()["store_bytes"]
        assert client.get(memory_guard.KEY) is None
        fill(client, 2)
        until(lambda: client.limits()["store_bytes"] < 8 * MIB)
        with pytest.raises(LimitExceeded, match="more memory"):
            fill(client, 9)
        in_use = 0
        until(lambda: 16 * MIB < client.limits()["store_bytes"] < min(limit // 3, wanted))
        fill(client, 9)


def test_share_of_the_program_ignores_peaks_and_the_node_itself(monkeypatch):
    budget = MemoryBudget(1024 * MIB)
    share, clock = ProgramShare(budget), itertools.count()

    def capacity_after(seconds, in_use, *, store=0, receiving=False):
        monkeypatch.setattr(memory_guard, "read_memory_use", lambda with_tmpfs: in_use * MIB)
        snapshot = {"making": False, "receiving": receiving}
        for _ in range(seconds):
            status = {"snapshot": snapshot, "store": {"bytes": store * MIB}, "memory": {"log_bytes": 0}}
            share.measure(status, next(clock))
        return share.capacity

    assert capacity_after(SAMPLES, 500, store=300) == budget.capacity
    assert capacity_after(SAMPLES, 900, store=300, receiving=True) == budget.capacity
    assert capacity_after(SAMPLES - 1, 576) == budget.capacity
    assert capacity_after(1, 576) == capacity_after(SAMPLES, 590) == MemoryBudget(512 * MIB).capacity
    assert capacity_after(SAMPLES, 1024) == MemoryBudget(128 * MIB).capacity
    assert capacity_after(1, 50) == budget.capacity


def test_embedded_node_fits_the_settings_that_the_program_has_not_chosen(monkeypatch):
    monkeypatch.setattr(memory, "read_memory_limit", lambda: 256 * MIB)
    node = quorate.Node("a", durability="memory", config=quorate.RaftConfig(snapshot_log_bytes=20 * MIB))
    assert (node._native.config.snapshot_log_bytes, node._native.config.max_uncommitted_bytes) == (20 * MIB, 8 * MIB)


def test_full_store_admits_the_keys_of_nodes(first, client):
    fill(client, 1)
    client.set_limits(store_bytes=1024)
    until(lambda: first.status()["store"]["version"] >= 4)
    assert replace_own_key(first._native.execute, b"own", "[1]", 0) is Status.OK
    assert replace_own_key(first._native.execute, b"own", "[2]", 0) is Status.COMPARE_FAILED
    assert json.loads(client.get("own").value) == [1]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_log_does_not_outgrow_a_slow_snapshot(tmp_path, role):
    config = dataclasses.replace(
        PATIENT,
        snapshot_log_bytes=8 * MIB,
        compaction_tail_bytes=64 * MIB,
        election_timeout_min_ms=1500,
        election_timeout_max_ms=3000,
    )
    with Cluster(3, tmp_path, config=config, faults=True, memory=SMALL) as cluster:
        leader = cluster.leader(PATIENCE)
        slow = leader if role == "leader" else next(node for node in cluster.running if node is not leader)
        cluster.faults[slow.name].shorten("write", limit=4096, path=".part")
        cluster.faults[slow.name].slow("write", seconds=0.2, path=".part")
        for number in range(120):
            try:
                leader.execute(commands.put(f"key/{number}", bytes(MIB // 4)), timeout=PATIENCE)
            except Overloaded:
                if slow is not leader:
                    until(lambda: not leader.status()["snapshot"]["making"])
        until(lambda: slow.status()["snapshot"]["making"])
        log_bytes = slow.status()["memory"]["log_bytes"]
        cluster.faults[slow.name].clear()
        assert log_bytes < config.snapshot_log_bytes + SMALL.log_growth_max + 10 * MIB
        with quorate.connect(f"quorate://{leader.address}", timeout=PATIENCE) as client:
            client.put("last", b"value")
        until(lambda: slow.reader.get("last"))
