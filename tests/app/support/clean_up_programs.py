"""Programs whose tasks have steps in ``finally``, and the ways in which they are interrupted.

Run as a script, this prints the journals of ``workflows/clean_up_825cc110.json``. For that, use the package of that
release, and its ``tests/app/support`` with this file added.
"""

import asyncio
import contextlib
import json

import quorate.app as q
from app.support.manual_run import FAILED, ManualRun, name_of
from quorate.app.core.records.runs import Error


async def in_map(item, names):
    await q.map(item, [*names, "never"], window=len(names))


async def in_map_that_returns_errors(item, names):
    await q.map(item, names, window=len(names), return_exceptions=True)


async def in_gather(item, names):
    await asyncio.gather(*map(item, names))


async def in_task_group(item, names):
    async with asyncio.TaskGroup() as group:
        for name in names:
            group.create_task(item(name))


async def in_background(item, names):
    tasks = [asyncio.create_task(item(name)) for name in names]
    await tasks[0]


SHAPES = [in_map, in_map_that_returns_errors, in_gather, in_background]
EVENTS = ["cancel", "failure", "cancel and a failing clean-up"]
SHAPES.append(in_task_group)
EVENTS.append("timeout")
CASES = {
    f"{shape.__name__}, {event}, {'sleep' if sleeps else 'steps'}": (shape, event, sleeps)
    for shape in SHAPES
    for event in EVENTS
    for sleeps in (False, True)
}


def script_of(shape, event, sleeps):
    async def script(self):
        async def item(name):
            try:
                await self.do(name)
            finally:
                await (self.sleep(1) if sleeps and name == "b" else self.do(f"close {name}"))
                await self.do(f"release {name}")

        self.on_failure(self.do, "undo")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(5) if event == "timeout" else contextlib.nullcontext():
                await shape(item, "ab")
        return await self.do("last")

    return script


def play(run, event):
    """Interrupt a run, and give it outcomes until it ends: to its oldest step, or else to its next timer.

    The step "b" ends only if it is canceled, or if the run waits for nothing else.
    """
    if event == "timeout":
        run.fire()
    elif event == "failure":
        run.finish("a", error=FAILED)
    else:
        run.cancel()
    while run.outcome == "running":
        steps = [step for step in run.replay.steps.values() if step.is_abandoned or name_of(step) != "b"]
        if (step := next(iter(steps), None)) is None:
            run.fire() if run.timers else run.finish("b")
        elif step.is_abandoned:
            run.end(step, error=Error("Canceled", "abandoned"))
        else:
            name = name_of(step)
            run.finish(name, error=FAILED if name == "close a" and "failing" in event else None)


def journal_of(run):
    """Return the key, digest, time and error of each outcome as a line, and then how the run has ended."""
    entries = [(key, entry) for key, entry in run.entries.items() if entry.position]
    lines = [f"{key} {one.digest.hex()} {one.ended:.0f} {one.error.kind if one.error else ''}" for key, one in entries]
    return [*map(str.strip, lines), run.outcome]


async def record():
    lines = []
    for name, (shape, event, sleeps) in CASES.items():
        with ManualRun(script_of(shape, event, sleeps)) as run:
            play(run, event)
            lines.append(f"{json.dumps(name)}: {json.dumps(journal_of(run))}")
    print("{\n" + ",\n".join(lines) + "\n}")


if __name__ == "__main__":
    asyncio.run(record())
