"""A shared node with ``peers`` stays a member while it passes between processes, and the last one hands its vote on."""

import json
import math
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

import quorate
from autopilot.fleet import PATIENCE, STEADY
from node.clusters import transfer
from polling import until
from quorate.api import sharing
from quorate.node.autopilot.node import PeerNode

PROCESS = """
import sys, quorate
from quorate.api import sharing

peers, listen, directory, sharing.RESPAWN_SECONDS = *sys.argv[1:4], float(sys.argv[4])
config = quorate.RaftConfig(election_timeout_min_ms=2500, election_timeout_max_ms=3500)
node = quorate.Node("w", peers=peers, listen=listen, data_dir=directory, size=1, config=config, shared=True).start()
node.wait_ready(90)
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def trio(fleet):
    """The voters a and b, to which the shared node w is the third."""
    fleet.settings |= {"size": 1, "config": STEADY}
    fleet.run("a")
    fleet.run("b")
    fleet.hosts["w"] = "127.0.0.200"
    return fleet


@pytest.fixture
def start_process(trio):
    def start(respawn_seconds=sharing.RESPAWN_SECONDS):
        arguments = [trio.address("a"), trio.address("w"), trio.folder / "w", str(respawn_seconds)]
        process = stack.enter_context(
            subprocess.Popen([sys.executable, "-c", PROCESS, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        stack.callback(process.kill)
        assert process.stdout.readline() == b"ready\n"
        return process

    with ExitStack() as stack:
        yield start


def share(fleet):
    place = {"listen": fleet.address("w"), "data_dir": fleet.folder / "w"}
    return quorate.Node("w", peers=fleet.address("a"), shared=True, **place, **fleet.settings)


def configuration_index(fleet):
    return fleet.nodes["a"]._native._manager().members(timeout=PATIENCE).index


def wait_until_left(fleet):
    until(lambda: "w" not in "".join(fleet.roles("a")), PATIENCE)


def end(*processes):
    for process in processes:
        process.stdin.close()
    assert [process.wait(PATIENCE) for process in processes] == [0] * len(processes)


def test_members_stay_while_the_node_passes_on_and_the_last_stop_hands_the_vote_on(trio):
    with share(trio) as first, share(trio) as second:
        trio.settle("abw")
        index = configuration_index(trio)
        for old, new in (first, second), (second, first):
            transfer(trio.nodes["a"]._native, "w")
            old.stop()
            until(lambda new=new: new.running, PATIENCE)
            old.start().wait_ready(PATIENCE)
        assert configuration_index(trio) == index
    wait_until_left(trio)


def test_last_process_hands_the_vote_on_although_it_has_not_taken_over_yet(trio, monkeypatch):
    monkeypatch.setattr(sharing.Sharing, "_wait", lambda self: None)
    with share(trio) as first, share(trio) as second:
        trio.settle("abw")
        first.stop()
        assert not second.running
        assert trio.roles("a") == ("abw", "")
    wait_until_left(trio)


@pytest.mark.slow
def test_only_the_start_that_continues_a_running_node_is_a_takeover(trio, monkeypatch):
    start, starts = PeerNode.start_without_logging, []
    monkeypatch.setattr(
        PeerNode, "start_without_logging", lambda node: (starts.append(node.is_taking_over), start(node))
    )
    with share(trio) as first, share(trio) as second:
        # The first process may still have been asking its peers, but the second was not.
        for old, new, seconds in (first, second, PATIENCE), (second, first, -1):
            monkeypatch.setattr(sharing, "ARRIVAL_SECONDS", seconds)
            old.stop()
            until(lambda new=new: new.running, PATIENCE)
            old.start()
        assert starts == [False, False, True]


def test_single_worker_that_is_recycled_waits_for_no_penalty(trio, monkeypatch):
    monkeypatch.setattr("quorate.node.autopilot.health.STEADY_SECONDS", (0.3, math.inf))
    for _ in range(3):
        with share(trio) as node:
            node.wait_ready(PATIENCE)
            trio.settle("abw")
        wait_until_left(trio)


def test_last_process_waits_for_the_one_that_replaces_another(trio, start_process):
    first, second = start_process(), start_process(respawn_seconds=PATIENCE)
    trio.settle("abw")
    index = configuration_index(trio)
    end(first)
    stop_times = (trio.folder / "w/SHARERS").read_bytes()
    second.stdin.close()
    until(lambda: (trio.folder / "w/SHARERS").read_bytes() != stop_times, PATIENCE)
    with share(trio):
        end(second)
        assert configuration_index(trio) == index
    wait_until_left(trio)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 6])
def test_processes_that_end_together_hand_the_vote_on(trio, start_process, count):
    processes = [start_process() for _ in range(count)]
    trio.settle("abw")
    end(*processes)
    wait_until_left(trio)


@pytest.mark.slow
def test_killed_process_changes_no_members_and_does_not_count_as_a_successor(trio, start_process):
    first, second, third = (start_process() for _ in range(3))
    trio.settle("abw")
    index = configuration_index(trio)
    for process in first, third:
        os.kill(process.pid, signal.SIGKILL)
        process.wait()
    with share(trio).client() as client:
        client.put("key", b"value", timeout=PATIENCE)
    assert configuration_index(trio) == index
    end(second)
    wait_until_left(trio)


def test_sibling_is_a_living_process_with_the_same_parent_and_command():
    program = (
        "from quorate._process.system import *\nwhile input(): print([*map(list, find_siblings().items())], flush=True)"
    )

    def start(*arguments):
        command = [sys.executable, "-c", program, *arguments]
        process = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        )
        stack.callback(process.kill)
        return process

    def ask(process):
        process.stdin.write(b"?\n")
        return dict(json.loads(process.stdout.readline()))

    with ExitStack() as stack:
        first = start("pipe_handle=7")
        ask(start("another"))
        assert ask(first) == {}
        before = time.monotonic()
        ask(second := start("pipe_handle=9"))
        assert 0 <= ask(first)[second.pid] <= time.monotonic() - before + 0.02  # the system counts in hundredths
        second.kill()
        until(lambda: ask(first) == {}, PATIENCE)
