"""A run without ``waits_for_clean_up`` cleans up as it did in 825cc110, which has recorded these journals."""

import asyncio
import contextlib
import json
from pathlib import Path

import msgspec
import pytest

from app.support.clean_up_programs import CASES, journal_of, play, script_of
from app.support.event_loop import in_event_loop
from app.support.manual_run import ManualRun
from quorate.app.core.records.runs import Error, JournalEntry

JOURNALS = json.loads(Path(__file__).with_name("clean_up_825cc110.json").read_text())


def entries_of(lines):
    for position, line in enumerate(lines, 1):
        key, digest, time, error = [*line.split(" "), ""][:4]
        kind = {"do": "step", "cancel": "cancel"}.get(key.partition("#")[0], "sleep")
        entry = JournalEntry(kind, key, float(time), digest=bytes.fromhex(digest), position=position, ended=float(time))
        if kind == "cancel":
            entry.cancels_tasks = True
        elif error:
            entry.error = Error(error, "as recorded")
        else:
            entry.value = msgspec.msgpack.encode("LAST" if kind == "step" else None)
        yield key, entry


@pytest.mark.parametrize("name", CASES)
@in_event_loop
async def test_old_run_writes_the_same_journal(name):
    shape, event, sleeps = CASES[name]
    with ManualRun(script_of(shape, event, sleeps), waits_for_clean_up=False) as run:
        play(run, event)
        assert journal_of(run) == JOURNALS[name]


@pytest.mark.parametrize("name", CASES)
@in_event_loop
async def test_old_journal_replays_to_the_same_end(name):
    *lines, outcome = JOURNALS[name]
    with ManualRun(script_of(*CASES[name]), waits_for_clean_up=False) as run:
        run.entries.update(entries_of(lines))
        run.reload()
        assert (run.outcome, run.replay.position) == (outcome, len(lines))


@in_event_loop
async def test_old_run_is_stuck_if_a_task_waits_after_its_end():
    async def script(self):
        async def stubborn():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(5)
            await asyncio.sleep(5)

        self.task = asyncio.create_task(stubborn())
        await self.do("a")

    with ManualRun(script, waits_for_clean_up=False) as run:
        run.finish("a")
        assert "waits again after run() has ended" in run.replay.fault.reason
