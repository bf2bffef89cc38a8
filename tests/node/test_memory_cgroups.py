"""Nodes in real cgroups survive a full store, its snapshots, the installation of one, and a restart."""

import contextlib
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import quorate
from cli.running import PATIENCE, Command
from node.served import Served
from quorate import op
from quorate._process.system import is_in_memory
from quorate.errors import Indeterminate, LimitExceeded
from quorate.node.memory import MIB, MemoryBudget, _cgroup_folders

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
BUDGET = MemoryBudget(256 * MIB)
SETTINGS = ["election_timeout_min_ms=3000", "election_timeout_max_ms=6000", "disk_stall_ms=10000"]
WRITERS = 8


@pytest.fixture
def confined(tmp_path):
    """Return a function that returns a Python which runs in a new child of this process's cgroup."""
    parent = next(_cgroup_folders(Path("/proc/self")), tmp_path / "missing")
    is_v1 = (parent / "memory.limit_in_bytes").exists()
    groups = []

    def confined(name, limit=BUDGET.limit):
        group, python = parent / f"quorate-test-{os.getpid()}-{name}", tmp_path / f"python-{name}"
        if group not in groups:
            try:
                group.mkdir()
                groups.append(group)
                (group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_bytes(b"%d" % limit)
                (group / ("memory.swappiness" if is_v1 else "memory.swap.max")).write_bytes(b"0")
            except OSError as error:
                pytest.skip(f"needs the right to limit a cgroup: {error}")
            script = f'#!/bin/sh -e\necho $$ > "{group}/cgroup.procs"\nexec "{sys.executable}" "$@"\n'
            python.write_text(script, encoding="utf-8")
            python.chmod(0o755)
        return str(python)

    yield confined
    for group in groups:
        group.rmdir()


def commit(client, puts, *, reserve=False):
    """Write keys. That is safe to repeat if a slow machine has cost the client its session."""
    for _ in range(5):
        with contextlib.suppress(Indeterminate):
            return client.transaction().then(*puts).commit(reserve=reserve)
    pytest.fail("the cluster does not answer")


def fill(url, size, *, reserve=False):
    """Write the same keys as in each earlier call, and further ones until the store is full."""
    prefix = "kr" if reserve else "k"

    def write(writer):
        with quorate.connect(url, timeout=PATIENCE) as client, contextlib.suppress(LimitExceeded):
            for batch in range(100_000):
                puts = [
                    op.put(f"{prefix}{writer}/{batch}/{part}", bytes(size)) for part in range(min(MIB // size, 128))
                ]
                commit(client, puts, reserve=reserve)
            pytest.fail("the store never became full")

    with ThreadPoolExecutor(WRITERS) as threads:
        list(threads.map(write, range(WRITERS)))


def flood(url):
    """Send large writes to a full store. They are refused, but they fill the log, and so cause snapshots."""

    def write(writer):
        with quorate.connect(url, timeout=PATIENCE) as client:
            for _ in range(20):
                with pytest.raises(LimitExceeded):
                    commit(client, [op.put(f"refused/{writer}", bytes(MIB))])

    with ThreadPoolExecutor(WRITERS) as threads:
        list(threads.map(write, range(WRITERS)))


def stop(cluster, names):
    for name in names:
        lines = Path(f"/proc/{cluster.nodes[name].process.pid}/status").read_text(encoding="utf-8").splitlines()
        print(name, *(line for line in lines if line.startswith(("VmHWM", "RssFile"))))
        cluster.stop(name)


def snapshots_of(folder, name):
    return sorted(int(file.name[:16]) for file in folder.glob(f"{name}/snapshots/*.snap"))


@pytest.fixture
def folder(request, tmp_path):
    """Return a folder for the nodes: on a disk, or with the parameter "tmpfs" in memory."""
    if request.param == "disk":
        yield tmp_path
        return
    if not any(_cgroup_folders(Path("/proc/self"))):
        pytest.skip("needs the right to limit a cgroup: this system has none")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as path:
        yield Path(path)


@pytest.mark.parametrize(
    ("size", "setting", "limit_mib", "folder"),
    [
        (MIB, "members", 256, "disk"),
        (4096, "peers", 256, "disk"),
        (1, "members", 256, "disk"),
        (4096, "members", 1024, "disk"),
        (1, "members", 1024, "disk"),
        (4096, "members", 512, "tmpfs"),
    ],
    indirect=["folder"],
)
def test_no_node_is_killed(folder, confined, size, setting, limit_mib):
    budget = MemoryBudget(limit_mib * MIB, has_files_in_memory=is_in_memory(folder))
    with Served(folder, SETTINGS) as cluster, quorate.connect(cluster.url, timeout=PATIENCE) as client:
        peers = f"--peers={','.join(cluster.addresses.values())}"

        def start(name):
            options = [peers, f"--listen={cluster.addresses[name]}"] if setting == "peers" else []
            cluster.start(name, confined(name, budget.limit), options)

        for name in "abc":
            start(name)
        with client.lock("held", lease=600):
            fill(cluster.url, size)
            assert abs(client.status()["store"]["bytes"] - budget.capacity) < 2 * MIB
            fill(cluster.url, size, reserve=True)
            cluster.settle("abc")
            stop(cluster, "c")
            missed = max(status["last_index"] for status in cluster.statuses("ab"))
            for _ in range(2):  # then the logs begin after the first new snapshot, so c needs one
                while min(max(snapshots_of(folder, name), default=0) for name in "ab") <= missed:
                    flood(cluster.url)
                missed = max(status["last_index"] for status in cluster.statuses("ab"))
            start("c")
            flood(cluster.url)
            for _ in range(1 if size == 1 else 3 if limit_mib > 512 else 10):
                fill(cluster.url, size)
            cluster.settle("abc")
            stop(cluster, "b")
            start("b")
            cluster.settle("abc")
        if setting == "peers":
            options = [peers, "--name=d", "--listen=127.0.0.1:0", "--data-dir=d"]
            with Command("serve", *options, cwd=folder, python=confined("d", 128 * MIB)) as small:
                small.line("fits into its memory limit")
                assert len(client.members()) == 3
        client.delete_range(prefix="k")
        client.put("again", b"value")
        stop(cluster, "abc")


EMBEDDED = """
import itertools, sys, quorate
ballast = b"x" * (int(sys.argv[2]) << 20)
with quorate.Node("a", data_dir=sys.argv[1]) as node, node.client() as client:
    node.wait_ready(100)
    try:
        for number in itertools.count():
            client.put(f"key/{number}", bytes(500_000), timeout=100)
    except quorate.LimitExceeded:
        for again in range(3 * number):
            client.put(f"key/{again % number}", bytes(500_000), timeout=100)
        print(client.status()["store"]["bytes"])
"""


@pytest.mark.parametrize("program_mib", [0, 300])
def test_embedded_node_refuses_writes_and_is_not_killed(tmp_path, confined, program_mib):
    command = [confined("a", 512 * MIB), "-c", EMBEDDED, str(tmp_path / "a"), str(program_mib)]
    expected = MemoryBudget((512 - program_mib) * MIB).capacity
    assert expected - 2 * MIB < int(subprocess.check_output(command)) < expected + 32 * MIB
