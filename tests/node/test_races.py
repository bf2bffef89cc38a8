"""Race conditions: each test makes the events coincide that could cause harm."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.clusters import PATIENT, WATCHES_PROCESSES, Cluster, free_sockets, members_of, until
from node.fake_member import GOODBYE, FakeMember
from quorate.engine._engine import PendingReply
from quorate.errors import ConnectionLost, NodeFailed, NoQuorum, QuorateError, RequestTimeout
from quorate.node.node import NativeNode
from quorate.raft import COMMAND, Configuration, Entry
from quorate.storage import Faults
from quorate.store import commands
from quorate.store.views import Limit

PATIENCE = 20.0
QUIET = replace(PATIENT, election_timeout_min_ms=30_000, election_timeout_max_ms=60_000)
"""Timeouts for nodes whose leader is the test: they wait for its next message."""
TERM = 5
TWO = Configuration(incoming=(1, 2))
READ = 2

SLOW_WAKING = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/syscall.h>
#include <unistd.h>

static int slow;

void slow_down(void) { slow = 1; }

ssize_t write(int fd, const void *bytes, size_t count) {
    ssize_t done;
    int waking = slow && count == 1;
    if (waking && syscall(SYS_gettid) == getpid()) usleep(200000);
    done = ((ssize_t (*)(int, const void *, size_t))dlsym(RTLD_NEXT, "write"))(fd, bytes, count);
    if (waking && syscall(SYS_gettid) != getpid()) usleep(400000);
    return done;
}
"""
"""Replaces the system's write(): the thread that stops the loop wakes it late, and a thread that submits a request
continues late after its wake-up."""

STOPS_DURING_A_REQUEST = """
import ctypes, faulthandler, sys, threading

from quorate.errors import NodeFailed
from quorate.node.node import NativeNode

faulthandler.dump_traceback_later(40, exit=True)
node = NativeNode("a", 1, {1: ("a", "unix:/unused")}, durability="memory", listen=None).start()
node.wait_ready(30)
run = node._run
ready, go = threading.Event(), threading.Event()

def ask():
    sys.setswitchinterval(1000)
    go.wait()
    try:
        run.ask(2, b"", 20.0).wait()  # a barrier
    except NodeFailed:
        pass
    print("answered")

index_client = threading.Thread(target=ask)
index_client.start()
ctypes.PyDLL(sys.argv[1]).slow_down()
go.set()
run.stop()
index_client.join()
"""


@pytest.mark.skipif(shutil.which("gcc") is None or sys.platform != "linux", reason="needs gcc and LD_PRELOAD")
def test_node_stops_while_a_thread_that_holds_the_gil_submits_a_request(tmp_path: Path) -> None:
    """The stop waits for the native loop, and the loop must not wait for a thread that needs the GIL to finish."""
    source, library = tmp_path / "slow.c", tmp_path / "slow.so"
    source.write_text(SLOW_WAKING)
    plain = {name: value for name, value in os.environ.items() if name != "LD_PRELOAD"}  # gcc runs without a sanitizer
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source, "-ldl"], env=plain, check=True)
    preload = " ".join(filter(None, [os.environ.get("LD_PRELOAD"), str(library)]))
    done = subprocess.run(
        [sys.executable, "-c", STOPS_DURING_A_REQUEST, str(library)],
        env={**os.environ, "LD_PRELOAD": preload}, capture_output=True, text=True, timeout=90,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stdout == "answered\n"


def start_with_fake_leader(**settings: Any) -> tuple[NativeNode, FakeMember]:
    """Return a node of a cluster of two, and a fake for the other member."""
    settings = settings or {"durability": "memory"}
    own, other = free_sockets(2)
    members = members_of(f"127.0.0.1:{listener.getsockname()[1]}" for listener in (own, other))
    node = NativeNode("a", 1, members, listen=own, config=QUIET, **settings)
    return node, FakeMember(node, 2, other)


@pytest.mark.parametrize("where", ["on the same connection", "behind another connection"])
def test_goodbye_on_another_connection_leaves_the_outcome_unknown(where: str) -> None:
    """The connection that was not read to its end may have carried the leader's answer to the proposal."""
    node, leader = start_with_fake_leader()
    with node, leader:
        leads = leader.message("Heartbeat", term=TERM)
        connection = leader.connect(leads)
        leader.accept()
        until(lambda: node.status()["leader"] == "b", PATIENCE)
        asked = node.propose(commands.put("k", "v"), timeout=PATIENCE)
        leader.receive("ForwardProposal")
        if where == "on the same connection":
            connection.sendall(GOODBYE)
            with pytest.raises(NoQuorum):  # the write did not happen
                asked.wait()
        else:
            leader.connect(GOODBYE)
            with pytest.raises(ConnectionLost):  # the outcome is unknown
                asked.wait()


OPENS_AND_IS_REFUSED = """
import os, sys

from quorate.client._client import NativeClient
from quorate.store import commands
from quorate.store.views import Result

with NativeClient(sys.argv[1], follow=False) as remote:
    for ttl_ms in (60_000, (1 << 32) - 1):
        result = Result.decode(remote.propose(commands.session_open(os.urandom(16), ttl_ms), 20.0).wait()[1])
        print(result.status.name, result.number, flush=True)
    sys.stdin.readline()
"""


@pytest.mark.skipif(not WATCHES_PROCESSES, reason="this system does not report the end of a process")
def test_refusal_is_not_taken_for_a_session_with_the_same_number() -> None:
    """A refusal has the limit's value where an opening has the session's number, which may be another session's."""
    with Cluster(1, begins_at_clock=False) as cluster:
        node = cluster.leader()
        # The index in an answer is the newest one, while status() may still return an older one.
        while node.propose(commands.put("k", "v"), timeout=PATIENCE).wait()[0] < Limit.SESSION_TTL_MAX_MS - 1:
            pass
        victim = node.execute(commands.session_open(os.urandom(16), 600_000), timeout=PATIENCE).number
        assert victim == Limit.SESSION_TTL_MAX_MS
        command = [sys.executable, "-c", OPENS_AND_IS_REFUSED, str(node.first_members[1][1])]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout is not None
                status, own = process.stdout.readline().split()
                assert status == "OK"
                assert process.stdout.readline().split() == ["LIMIT", str(victim)]
            finally:
                process.kill()
        # If both sessions ended, they would end at once, in the order of their numbers.
        until(lambda: node.reader.session(int(own)) is None, PATIENCE)
        node.barrier(timeout=PATIENCE)
        assert node.reader.session(victim) is not None


def test_failing_disk_answers_all_requests_of_the_same_turn(tmp_path: Path) -> None:
    """Raft gets the requests of one turn one after the other, and the first one may stop the node."""
    faults = Faults()
    members = {1: ("a", "unix:/unused")}
    config = replace(PATIENT, disk_stall_ms=60_000)
    node = NativeNode("a", 1, members, data_dir=tmp_path / "a", listen=None, faults=faults, config=config)
    with node:
        node.wait_ready(PATIENCE)
        put = commands.put("k", bytes(1000))
        # The first write delays the log's thread, and the second one fails. Meanwhile the mailbox fills up.
        faults.slow("sync", seconds=1.0, times=1)
        faults.slow("write", seconds=0.0005, first=2)
        faults.fail("write", error=errno.EIO, first=2)
        asked = [node.propose(put, timeout=3 * PATIENCE)]
        with contextlib.suppress(NodeFailed):  # on a slow machine the first write may end earlier
            while node.status()["queues"]["backlog"] < 64:
                asked.append(node.propose(put, timeout=3 * PATIENCE))
            for _ in range(10_000):
                asked.append(node.ask(READ, timeout=3 * PATIENCE))
                asked.append(node.propose(put, timeout=3 * PATIENCE))
        outcomes = {outcome(reply) for reply in asked}
        assert RequestTimeout not in outcomes
        until(lambda: not node.running, PATIENCE)


def outcome(pending: PendingReply) -> type[QuorateError] | None:
    try:
        pending.wait()
    except QuorateError as error:
        return type(error)
    return None


def test_overtaken_snapshot_does_not_block_a_later_one(tmp_path: Path) -> None:
    """The log commits the entries of a snapshot while the snapshot's last chunk is still being written."""
    faults = Faults()
    node, leader = start_with_fake_leader(data_dir=tmp_path / "a", faults=faults)
    with node, leader:
        connection = leader.connect(leader.message("Heartbeat", term=TERM))
        leader.accept()
        until(lambda: node.status()["leader"] == "b", PATIENCE)
        entries = [Entry(index, TERM, COMMAND, commands.put("k", str(index))) for index in range(1, 4)]
        chunk = bytes(1000)
        first = {"snapshot_index": 2, "snapshot_term": TERM, "size": len(chunk), "digest": 1, "length": len(chunk)}
        faults.slow("write", seconds=0.5, path="snapshots")
        connection.sendall(
            leader.message("InstallSnapshot", term=TERM, data=chunk, configuration=TWO, **first)
            + leader.message("AppendEntries", term=TERM, prev_log_index=0, entries=entries, leader_commit=3)
        )
        until(lambda: node.status()["applied"] == 3, PATIENCE)
        faults.clear()
        # The node accepts a later snapshot from its first byte on, and requests the rest.
        later = {"snapshot_index": 9, "snapshot_term": TERM, "size": 2000, "digest": 2, "length": len(chunk)}
        connection.sendall(leader.message("InstallSnapshot", term=TERM, data=chunk, configuration=TWO, **later))
        while True:
            answer = leader.receive("InstallSnapshotResponse")
            if answer.snapshot_index == 9:
                break
        assert answer.success
        assert answer.offset == len(chunk)
