"""What the simulators of the limiter and the cache share: processes on a rig, their faults, and the passing of time."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from typing import Any

from quorate.testing.flows import FlowClient, FlowRig, FlowTask

TIMEOUT = 2.0
DRIFT = 0.07
"""With that of a leader, just within the tenth by which a process gives up its lease or its tokens early."""
FAULTS = ("start", "start", "crash", "cut", "heal", "heal", "pause", "resume", "resume", "lag", "cancel", "outage")


class LawBroken(AssertionError):
    pass


def require(condition: object, law: int, message: str) -> None:
    if not condition:
        raise LawBroken(f"law {law}: {message}")


class World:
    """Processes that serve requests. A subclass starts them, makes their requests and judges the answers."""

    faults = FAULTS

    def __init__(self, rig: FlowRig, seed: int, drift: float) -> None:
        self.rig, self.drift = rig, drift
        self.random = random.Random(seed)
        self.processes: list[Any] = []  # each has a `client`
        self.requests: list[FlowTask[Any]] = []
        self.seen: Counter[str] = Counter()
        self.tick = itertools.count().__next__  # orders the events of one moment

    def start(self) -> Any:
        raise NotImplementedError

    def request(self, process: Any) -> None:
        raise NotImplementedError

    def judge_state(self) -> None:
        pass

    def new_client(self) -> FlowClient:
        clock_rate = 1 + self.random.choice((-self.drift, 0.0, self.drift))
        return self.rig.client(timeout=TIMEOUT, clock_rate=clock_rate)

    def spawn(self, process: Any, flow: Any) -> FlowTask[Any]:
        self.requests = [task for task in self.requests if not task.done and not task.client.dead]
        self.requests.append(task := process.client.spawn(flow, "a request"))
        return task

    def storm(self, steps: int) -> None:
        """Take random steps, some of which are requests and faults."""
        for _ in range(steps):
            chance = self.random.random()
            if chance < 0.02 or not self.processes:
                self.cause_fault(self.random.choice(self.faults))
            elif chance < 0.25:
                if (process := self.random.choice(self.processes)).client.runs:
                    self.request(process)
            elif self.rig.step(self.random.randrange) is None:
                self.pass_time(self.random.choice((0.001, 0.02, 0.3)))
            self.judge_state()

    def cause_fault(self, fault: str) -> None:
        if fault == "start" or not self.processes:
            if len(self.processes) < 5:
                self.start()
            return
        process = self.random.choice(self.processes)
        client = process.client
        if fault == "crash":
            client.crash(seen=self.random.random() < 0.5, in_flight=self.random.random() < 0.5)
            self.processes.remove(process)
        elif fault == "cut":
            client.cut()
        elif fault == "outage" and self.random.random() < 0.3:
            for other in self.processes:
                other.client.cut()
        elif fault == "heal":
            for other in self.processes:
                if other.client.cut_off and self.random.random() < 0.7:
                    other.client.heal()
        elif fault == "pause":
            client.stop()
        elif fault == "resume":
            client.go_on()
        elif fault == "cancel" and (running := [task for task in self.requests if task.client.runs]):
            self.random.choice(running).cancel()
        elif fault == "lag":  # time passes while commands and answers are on their way
            end = self.rig.now + self.random.choice((0.4, 2.5, 12.0))
            while self.rig.now < end:
                self.pass_time(end - self.rig.now + 1e-6)

    def pass_time(self, most: float) -> None:
        following = self.rig.next_time()
        self.rig.advance(most if following is None else min(most, following - self.rig.now))

    def wait(self, seconds: float) -> None:
        """Let time pass without faults."""
        end = self.rig.now + seconds
        for _ in range(1_000_000):
            if self.rig.step(self.random.randrange) is None:
                if self.rig.now >= end:
                    return
                self.pass_time(end - self.rig.now + 1e-9)
            self.judge_state()
        raise AssertionError("the processes never come to rest")

    def finish(self, task: FlowTask[Any]) -> Any:
        """Return the result of a request, which nothing disturbs. Each step takes a little time."""
        while not task.done:
            if self.rig.step(self.random.randrange) is None:
                self.pass_time(1.0)
            else:
                self.pass_time(0.0001)
        return task.value

    def heal_all(self) -> None:
        for process in self.processes:
            process.client.go_on()
            process.client.heal()
