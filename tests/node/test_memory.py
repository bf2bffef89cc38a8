"""Reading a memory limit, and fitting the store into it. test_memory_cgroups.py has real limits."""

import dataclasses
import json
import random

import pytest

import quorate
from cli.running import PATIENCE
from node.clusters import PATIENT, Cluster
from polling import until
from quorate.errors import ConfigError, LimitExceeded, Overloaded, Rejected
from quorate.node import memory
from quorate.node.cluster.own_keys import replace_own_key
from quorate.node.memory import MIB, MemoryBudget, read_memory_limit
from quorate.node.memory_guard import MemoryRecord, guarding_memory, plan_limit
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import Status

SMALL = MemoryBudget(64 * MIB)
V1, V2 = "cgroup cgroup rw,memory", "cgroup2 cgroup2 rw"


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
    mount = f"40 36 0:36 {root} {tmp_path}/c\\040g rw shared:4 - {kind}"
    for name, text in {"cgroup": group, "mountinfo": mount, **{f"c g/{name}": files[name] for name in files}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n", encoding="utf-8")
    assert read_memory_limit(tmp_path) == expected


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
    return NativeNode(
        "b", None, {}, join=[first.address], listen=f"unix:{folder}/s", data_dir=folder / "b", memory=budget
    )


def fill(client, count):
    for number in range(count):
        client.put(f"large/{number}", bytes(MIB))


def test_smallest_member_limits_the_store_until_it_has_grown(first, client, tmp_path_factory):
    folder = tmp_path_factory.mktemp("b")
    with newcomer(first, folder, SMALL) as node, guarding_memory(node):
        client.add_member("b", node.address, promote=False)
        until(lambda: client.limits()["store_bytes"] < SMALL.capacity)
        client.set_limits(store_bytes=100 * MIB)
        until(lambda: client.limits()["store_bytes"] < SMALL.capacity)
    with pytest.raises(LimitExceeded, match="more memory"):
        fill(client, 5)
    with newcomer(first, folder, None) as node, guarding_memory(node):
        until(lambda: client.limits()["store_bytes"] == 100 * MIB)


def test_small_member_that_has_left_limits_the_store_no_more(first, client, tmp_path_factory):
    wanted = client.limits()["store_bytes"]
    with guarding_memory(first._native):
        with newcomer(first, tmp_path_factory.mktemp("b"), SMALL) as node, guarding_memory(node):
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


def test_node_with_a_budget_does_not_warn_of_its_reserve(monkeypatch, caplog):
    monkeypatch.setattr(memory, "read_memory_limit", lambda: SMALL.limit)
    with (
        Cluster(1, memory=SMALL) as cluster,
        quorate.connect(f"quorate://{cluster.leader().address}") as client,
    ):
        fill(client, 5)
        assert client.status()["store"]["bytes"] > SMALL.capacity
        cluster.leader()._warnings._check_memory(client.status()["store"]["bytes"], is_durable=False)
        assert "may run out of memory" not in caplog.text
        fill(client, 9)
        until(lambda: "may run out of memory" in caplog.text)


def test_embedded_node_only_warns(client, monkeypatch, caplog):
    monkeypatch.setattr(memory, "read_memory_limit", lambda: SMALL.limit)
    fill(client, 5)
    until(lambda: "may run out of memory" in caplog.text)
    fill(client, 6)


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
            except Overloaded:  # noqa: PERF203
                if slow is not leader:
                    until(lambda: not leader.status()["snapshot"]["making"])
        until(lambda: slow.status()["snapshot"]["making"])
        log_bytes = slow.status()["memory"]["log_bytes"]
        cluster.faults[slow.name].clear()
        assert log_bytes < config.snapshot_log_bytes + SMALL.log_growth_max + 10 * MIB
        with quorate.connect(f"quorate://{leader.address}", timeout=PATIENCE) as client:
            client.put("last", b"value")
        until(lambda: slow.reader.get("last"))
