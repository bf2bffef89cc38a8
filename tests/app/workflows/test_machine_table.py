"""The machine has a decision for each phase and event, it is pure, and the manual says what it decides."""

import ast
import asyncio
import re
from pathlib import Path
from typing import get_args

import pytest

import quorate.app as q
from app.support.machine_story import Story, encode
from app.support.request_table import read_request_table
from quorate.app.core.records.runs import Status
from quorate.app.workflows import machine
from quorate.app.workflows.machine import events, run
from quorate.app.workflows.machine.decision import CountDropped
from quorate.app.workflows.machine.machine import step
from quorate.errors import QuorateError

ROOMS = ["journal", "replay", "machine", "attempts", "operations"]
"""Each one uses only those before it."""
WORKFLOWS = Path(machine.__file__).parents[1]
PHASES = get_args(run.Phase)
EVENTS = [one for one in vars(events).values() if isinstance(one, type) and issubclass(one, events.RunEvent)]


@pytest.mark.parametrize("event", [one for one in EVENTS if one not in (events.RunEvent, events.Request)])
def test_each_phase_has_a_decision(event):
    assert sorted(run.DECISIONS.get(event, ())) == sorted(PHASES)


def test_groups_have_each_phase_once():
    assert sorted(("absent", "asleep", *run.QUEUED, *run.WORKING, *run.STUCK, *run.TERMINAL, *run.CLOSING)) == sorted(
        PHASES
    )


def nodes_of(room):
    paths = sorted((WORKFLOWS / room).glob("*.py"))
    return [node for path in paths for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))]


def imports_of(room):
    nodes = nodes_of(room)
    names = {f"{node.module}.{one.name}" for node in nodes if isinstance(node, ast.ImportFrom) for one in node.names}
    return names | {one.name for node in nodes if isinstance(node, ast.Import) for one in node.names}


def test_machine_awaits_nothing_and_reads_no_clock():
    assert not [node for node in nodes_of("machine") if isinstance(node, (ast.Await, ast.AsyncFunctionDef))]
    impure = re.compile(r"(asyncio|time|datetime|random|os|logging)\b|.*\.(entropy|clock|attempts|stored|runtime)\b")
    assert sorted(filter(impure.match, imports_of("machine"))) == []


@pytest.mark.parametrize("room", ROOMS)
def test_room_is_small_and_uses_only_those_below_it(room):
    above = tuple(f"quorate.app.workflows.{name}." for name in ROOMS[ROOMS.index(room) + 1 :])
    assert sorted(name for name in imports_of(room) if name.startswith(above)) == []
    assert len([path for path in (WORKFLOWS / room).glob("*.py") if path.stem != "__init__"]) <= 12


app = q.App("table")


@app.workflow
class Flow(q.Workflow[None, str]):
    go = q.Signal(None)

    async def run(self, input: None) -> str:
        result = await self.work()
        assert not Flow.has_bug
        return result

    @q.step
    async def work(self) -> str: ...


def story_in(status):
    story, Flow.has_bug = Story(Flow), status == "stuck"
    if status != "none":
        story.start(**{"after": 10.0} if status in ("queued", "canceled") else {})
    if status == "canceled":
        story.send(events.CancelRequest())
    elif status in ("stuck", "failed", "completed"):
        story.finish("work#1", fails=status == "failed")
    assert status_of(story) == status
    return story


def status_of(story):
    record = story.run.record
    return "none" if record is None else "queued" if record.is_queued else record.status


REQUESTS = {
    "start": events.Start(encode(None), b"", b"", None, None),
    "signal": events.SignalRequest("go", encode(None), is_message=False),
    "signal as a message": events.SignalRequest("go", encode(None), is_message=True),
    "cancel": events.CancelRequest(),
    "resume": events.Resume(None, 0),
    "resume from a step": events.Resume(1, 0),
    "end": events.Terminate(),
}


async def observe(status, request):
    story = story_in(status)
    event = REQUESTS[request]
    if isinstance(event, events.Resume) and (status == "failed" or (status == "stuck" and event.from_step)):
        event = events.Resume(event.from_step, 1)  # the component finds the position of a repair in the journal
    before, code = story.run.record, story.run.replay
    try:
        decision = step(story.run, event, story.now)
    except QuorateError as error:
        return type(error).__name__
    finally:
        if code is not None:
            code.unload()
    if story.run.record == before:
        return "dropped" if any(isinstance(action, CountDropped) for action in decision.actions) else "nothing"
    return "stored" if status_of(story) == status else f"becomes {status_of(story)}"


def test_manual_says_what_each_request_does_in_each_status():
    statuses = ("none", *get_args(Status))
    observed = {(status, request): asyncio.run(observe(status, request)) for status in statuses for request in REQUESTS}
    table = read_request_table()
    assert {cell: text for cell, text in table.items() if cell[1] not in ("erase", "result")} == observed
