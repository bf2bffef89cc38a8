"""Candidates and endless waits in simulated time, with an interruption at every step."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import Any

import pytest

from quorate.backends.reply import Reply
from quorate.client.flow import Flow, Pause
from quorate.recipes._sync.election import Term
from quorate.recipes.calls import Caller, Outcome
from quorate.recipes.candidacy import Candidacy
from quorate.recipes.context import ThreadRunner
from quorate.recipes.multi_lock import MultiHolders
from quorate.recipes.options import permit_options
from quorate.recipes.rendezvous import Rendezvous
from quorate.store import commands
from quorate.store.views import PermitKind
from quorate.testing.flows import FlowClient, FlowRig
from recipes.test_permit_flows import acquire, pass_time
from recipes.waiting import AT_ONCE

LEASE = 2.0


class Process(Caller):
    """A candidate whose callbacks take one step of the rig each."""

    def __init__(self, rig: FlowRig) -> None:
        self.client = rig.client()
        self.calls: list[str] = []
        self.is_calling = self.is_working = self.fails = False
        options = permit_options(self.client, PermitKind.ELECTION, "the election", "e", lease=LEASE)
        self.candidacy = Candidacy(options, AT_ONCE, self, lambda holders: Term(holders, ThreadRunner()), None, None)
        self.candidacy.open()

    def start(self, name: str, callback: Callable[..., Any], *arguments: Any, is_vital: bool = False) -> Reply[Outcome]:
        ended: Reply[Outcome] = Reply()

        def call() -> Flow[None]:
            assert not self.is_calling, "callbacks overlap"
            assert name.startswith("on_deposed" if len(self.calls) % 2 else "on_elected")
            self.calls.append(name)
            self.is_calling = self.is_working = True
            yield Pause(0.0)
            self.is_calling, self.is_working = False, name.startswith("on_elected")
            fails, self.fails = self.fails, False
            ended.set(Outcome.RAISED if fails else Outcome.RETURNED)

        if not self.client.dead:
            self.client.spawn(call(), name)
        return ended

    def is_inside(self) -> bool:
        return False

    def suspend(self) -> None:
        resumed: Reply[None] = Reply()

        def stop_node() -> Flow[None]:
            yield from self.candidacy.suspend(resumed)
            assert not self.is_working
            resumed.set(None)

        self.client.spawn(stop_node(), "suspend")

    def do(self, request: str) -> Any:
        return self.client.spawn(getattr(self.candidacy, request)(), request)


def end_sessions(client: FlowClient) -> None:
    for session in client.lanes:
        client.rig.end_session(session)


ORDERLY: dict[str, Callable[[Process], Any]] = {
    "close": lambda process: process.do("close"),
    "interrupted close": lambda process: process.do("close").cancel(KeyboardInterrupt()),
    "close by an exit": lambda process: process.do("retire"),
    "stop of the node": Process.suspend,
    "resign": lambda process: process.do("resign"),
    "interrupted resign": lambda process: process.do("resign").cancel(),
    "failing callback": lambda process: setattr(process, "fails", True),
}
FAULTS: dict[str, Callable[[Process], Any]] = {
    "partition": lambda process: process.client.cut(),
    "pause": lambda process: process.client.stop(),
    "crash": lambda process: process.client.crash(),
}
FORCED: dict[str, Callable[[Process], Any]] = {
    "revocation": lambda process: process.client.rig.apply(commands.force_release(b"e", "test")),
    "ended session": lambda process: end_sessions(process.client),
}
EVENTS = ORDERLY | FAULTS | FORCED


def play(event: str, position: int, seed: int) -> bool:
    """Interrupt two changes of the leader after so many steps. Return False if they have fewer."""
    choose = random.Random(seed).randrange
    with FlowRig() as rig:
        victim, _ = processes = [Process(rig), Process(rig)]

        def leaders() -> list[Process]:
            return [process for process in processes if process.client.runs and process.candidacy.term]

        def run(seconds: float) -> None:
            for _ in range(int(seconds * 4)):
                while rig.step(choose):
                    assert event in FORCED or len(leaders()) <= 1
                    assert event not in ORDERLY or sum(process.is_working for process in processes) <= 1
                rig.advance(0.25)

        changes = 0
        for _ in range(position):
            if rig.step(choose) is None:
                if changes == 2:
                    return False
                changes += 1
                leaders()[0].do("resign")
        EVENTS[event](victim)
        run(2 * LEASE)
        assert len(leaders()) == 1
        assert not victim.client.runs or victim.is_working == (victim in leaders())
        victim.client.go_on()
        victim.client.heal()
        run(2 * LEASE)
        queue = rig.store.reader.permit(b"e")
        assert (len(leaders()), queue.waiters) == (1, 0 if "close" in event or event == "crash" else 1)
        living = [process for process in processes if process.client.runs]
        closings = [process.do("close") for process in living]
        run(0.25)
        assert all(closing.done for closing in closings)
        assert not any(process.is_working or not process.candidacy.closed.done for process in living)
        assert rig.store.reader.permit(b"e").queue == ()
    return True


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_candidate_survives_an_event_at_every_step(event: str, seed: int) -> None:
    position = 0
    while play(event, position, seed):
        position += 1
    assert position > 30


@pytest.mark.parametrize("stay", [False, True], ids=["barrier", "double barrier"])
def test_endless_barrier_counts_a_party_once_wherever_it_is_cut_off(stay: bool) -> None:
    for position in range(60):
        with FlowRig() as rig:
            clients = rig.client(), rig.client()
            barriers = [Rendezvous(client, "barrier", "b", 2, LEASE, stay=stay) for client in clients]
            waits = [rig.spawn(one.arrive(math.inf), client) for one, client in zip(barriers, clients, strict=True)]
            choose = random.Random(1).randrange
            for _ in range(position):
                rig.step(choose)
            clients[0].cut()
            pass_time(rig, 4 * LEASE)
            clients[0].heal()
            pass_time(rig, 4 * LEASE)
            assert sorted((wait.value.round, wait.value.place) for wait in waits) == [(0, 0), (0, 1)]


def test_endless_multi_lock_begins_again_if_it_loses_its_first_lock() -> None:
    with FlowRig() as rig:
        holder, client = rig.client(), rig.client()
        acquire(holder)
        losses: list[str] = []
        both = MultiHolders(client, ["first", "lock"], {"on_lost": losses.append})
        wait = rig.spawn(both.acquire(AT_ONCE, client, math.inf), client)
        rig.settle()
        end_sessions(client)
        pass_time(rig, 5)
        holder.crash(seen=True)
        pass_time(rig, 5)
        assert wait.value
        assert [holders.grant(client).held() for _, holders in both.locks] == [True, True]
        assert not losses
        end_sessions(client)
        pass_time(rig, 5)
        assert len(losses) == 1
