"""Nodes in three processes: the leader is killed during writes, paused, or holds the GIL for seconds."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.clusters import free_sockets, members_of, until
from quorate.node._node import own_birth

WORKER = Path(__file__).with_name("worker.py")


class Process:
    """A worker process. :meth:`order` sends it a command and returns its answer."""

    def __init__(
        self, name: str, id: int, members: dict[int, tuple[str, str]], path: Path, settings: str = "{}",
        *, starts: bool = True,
    ) -> None:  # fmt: skip
        table = json.dumps([[member, *members[member]] for member in members])
        self.name = name
        self.command = [sys.executable, str(WORKER), name, str(id), table, str(path / name), settings]
        if starts:
            self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.answer() == "started"

    def answer(self) -> Any:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        return json.loads(line) if line else None

    def send(self, *order: Any) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(order) + "\n")
        self.process.stdin.flush()

    def order(self, *order: Any) -> Any:
        self.send(*order)
        return self.answer()

    def terminate(self) -> None:
        """End the process as an orchestrator does: on SIGTERM it stops its node."""
        assert self.process.stdin is not None
        self.process.send_signal(signal.SIGTERM)
        self.process.stdin.close()  # ends a read that Python may begin just after the signal
        assert self.process.wait(60) == 0
        self.close_pipes()

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()
        self.close_pipes()

    def close_pipes(self) -> None:
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()

    def end(self) -> None:
        if self.process.poll() is None:
            assert self.process.stdin is not None
            self.process.stdin.close()
            try:
                self.process.wait(20)
            except subprocess.TimeoutExpired:
                self.kill()
                raise
            assert self.process.stdout is not None
            self.process.stdout.close()


def start_in_one_tick(processes: list[Process]) -> None:
    """Start processes for which Linux reports the same start time, as it may for the children of a server."""
    for _ in range(1000):
        for one in processes:
            command = ["sh", "-c", 'read line && exec "$@"', "sh", *one.command]
            one.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        ticks = {Path(f"/proc/{one.process.pid}/stat").read_text().split()[21] for one in processes}
        if len(ticks) == 1:
            assert [one.order() for one in processes] == ["started"] * len(processes)
            return
        for one in processes:
            one.kill()
    pytest.fail("no two processes have started in the same tick")


@pytest.fixture
def processes(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[dict[str, Process]]:
    """Three members. The optional parameter names those that start in the same tick."""
    twins = getattr(request, "param", ())
    sockets = free_sockets(3)
    members = members_of(f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets)
    for listener in sockets:
        listener.close()
    running: dict[str, Process] = {}
    try:
        for id, (name, _) in members.items():
            running[name] = Process(name, id, members, tmp_path, starts=name not in twins)
        if twins:
            start_in_one_tick([running[name] for name in twins])
        yield running
    finally:
        for process in running.values():
            process.end()


def leader_of(processes: dict[str, Process]) -> str:
    def agreed() -> str | None:
        names = {process.order("status")["leader"] for process in processes.values()}
        return names.pop() if len(names) == 1 and None not in names else None

    return until(agreed)


def test_acknowledged_writes_survive_a_killed_leader(processes: dict[str, Process]) -> None:
    leader = leader_of(processes)
    writer = processes[next(name for name in processes if name != leader)]
    acknowledged: dict[str, str] = {}
    tried: dict[str, str] = {}
    killer = None
    for number in range(400):
        if number == 150:
            # Kill the leader during a write, not between two writes.
            killer = threading.Timer(0.01, processes[leader].kill)
            killer.start()
        key, value = f"key-{number:04}", f"value-{number}"
        tried[key] = value
        answer = writer.order("put", key, value)
        if isinstance(answer, int):
            acknowledged[key] = value
        else:
            # The only possible error is an unknown outcome: the node itself repeats writes that cannot have happened.
            assert answer["error"] == "ConnectionLost", answer
    assert killer is not None
    killer.join()
    assert len(acknowledged) >= 395
    processes[leader].start()
    contents = [process.order("content") for process in processes.values()]
    assert contents[0] == contents[1] == contents[2]
    assert acknowledged.items() <= contents[0].items() <= tried.items()


@pytest.mark.skipif(not own_birth(), reason="this system does not tell processes apart")
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_locks_of_a_killed_member_are_free_at_once(processes: dict[str, Process], role: str) -> None:
    leader = leader_of(processes)
    first, second = [name for name in processes if name != leader]
    holder, waiter, other = (leader, first, second) if role == "leader" else (first, second, leader)
    # These sessions outlive the test unless a node notices the end of the process.
    assert processes[holder].order("lock", "x", 600.0) is True
    assert processes[holder].order("lock", "y", 600.0) is True
    assert processes[other].order("lock", "z", 600.0) is True
    ended, kept = processes[holder].order("own"), processes[other].order("own")
    processes[waiter].send("lock", "x", 600.0)
    until(lambda: processes[other].order("waiters", "x") == 1)
    processes[holder].kill()
    assert processes[waiter].answer() is True
    assert processes[waiter].order("lock", "y", 600.0) is True
    assert processes[other].order("sessions", ended + kept) == [False, False, True]
    processes[holder].start()
    assert leader_of(processes)
    assert processes[other].order("sessions", kept) == [True], "the restarted member ends no sessions of others"


@pytest.mark.skipif(not own_birth(), reason="this system does not tell processes apart")
@pytest.mark.parametrize("processes", [("a", "b")], indirect=True)
def test_killed_member_ends_no_session_of_a_member_that_started_with_it(processes: dict[str, Process]) -> None:
    assert leader_of(processes)
    assert processes["a"].order("lock", "x", 600.0) is True
    assert processes["b"].order("lock", "y", 600.0) is True
    ended, kept = processes["a"].order("own"), processes["b"].order("own")
    processes["a"].kill()
    assert processes["c"].order("lock", "x", 600.0) is True
    assert processes["c"].order("sessions", ended + kept) == [False, True]


def test_leader_whose_gil_is_held_keeps_leading_and_writing(processes: dict[str, Process]) -> None:
    leader = leader_of(processes)
    before = processes[leader].order("status")
    processes[leader].send("hold", 2.0)
    others = [process for name, process in processes.items() if name != leader]
    written = 0
    for number in range(50):
        # The write goes to the leader, whose process cannot run Python code now.
        written += isinstance(others[number % 2].order("put", f"k{number}", "v"), int)
        assert others[0].order("status")["term"] == before["term"]
    assert written == 50
    assert processes[leader].answer() is True
    after = processes[leader].order("status")
    assert (after["term"], after["leader"], after["role"]) == (before["term"], leader, "leader")
    assert all(other.order("status")["leader_changes"] == 1 for other in others)


def test_paused_leader_is_replaced_and_returns_as_a_follower(processes: dict[str, Process]) -> None:
    leader = leader_of(processes)
    other = processes[next(name for name in processes if name != leader)]
    assert isinstance(other.order("put", "before", "1"), int)
    processes[leader].process.send_signal(signal.SIGSTOP)
    try:
        until(lambda: other.order("status")["leader"] not in (leader, None))
        until(lambda: isinstance(other.order("put", "meanwhile", "1"), int))
    finally:
        processes[leader].process.send_signal(signal.SIGCONT)
    assert leader_of(processes) != leader
    assert processes[leader].order("content") == {"before": "1", "meanwhile": "1"}


@pytest.mark.slow
def test_rolling_restart_fails_no_request(processes: dict[str, Process]) -> None:
    leader_of(processes)
    written = 0
    for process in processes.values():
        assert process.order("load") is True
    # Restart each node twice, so that a leader is restarted too, wherever the leadership moved.
    for name in (*processes, *processes):
        done, failures = processes[name].order("halt")
        assert failures == []
        written += done
        processes[name].terminate()
        processes[name].start()
        assert processes[name].order("load") is True
        until(lambda name=name: processes[name].order("written") > 0, 30.0)
    for process in processes.values():
        done, failures = process.order("halt")
        assert failures == []
        written += done
    assert written > 50
    # Each increment was applied exactly once, so only writes that had not happened were repeated.
    assert processes["a"].order("content")["counter"] == str(written)
