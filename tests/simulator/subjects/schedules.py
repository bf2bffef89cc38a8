"""Adds schedules to a test case: declares them, generates and makes requests for them, and records their runs.

Every schedule starts the workflow or task ``Tick``, which sleeps and may then fail. ``laws/due_times.py`` checks the
runs of ``Tick``.
"""

import asyncio
import dataclasses
import math
import random

import quorate.app as q
from simulator.stories.library import Declined
from simulator.stories.story import Event, Story

SEEDS = range(400, 450, 5)
"""The seeds with schedules that the default tests play. Every fifth seed from 400 on has schedules."""
COMPONENTS = ("schedules", "Tick")
ACTIONS = {"set": 3, "delete": 2, "pause": 1, "resume": 2, "trigger": 2, "get": 0.5, "list": 0.5}
"""The methods of ``app.schedules()`` that a story calls, with their weights in a random choice."""

# The program


@dataclasses.dataclass
class Work:
    """The input of ``Tick``: how long it sleeps, and whether it then fails."""

    seconds: float
    fails: bool


def declare(app, retention=0.5, is_task=False):
    """Declare the schedules and ``Tick``, and return them as globals for the program.

    The default retention is short, so an ended run is soon erased. If a schedule wrongly starts the same id again, that
    start then creates a second run, which ``laws/due_times.py`` detects.
    """

    async def tick(work: Work) -> None:
        await asyncio.sleep(work.seconds)
        if work.fails:
            raise Declined("today")

    if is_task:
        return {"schedules": app.schedules(), "Tick": app.task(name="Tick", retention=retention)(tick)}

    @app.workflow(slots=2, retention=retention)
    class Tick(q.Workflow[Work, None]):
        async def run(self, work: Work) -> None:
            await self.sleep(work.seconds)
            if work.fails:
                raise Declined("today")

    return {"schedules": app.schedules(), "Tick": Tick}


async def request(
    names, how="set", name="s", every=2, is_cron=False, missed="once", overlap="skip", jitter=0, seconds=0, fails=False
):
    """Call the method of ``app.schedules()`` that ``how`` names.

    ``names`` holds the program's globals. Each run of the schedule sleeps ``seconds``, and then fails if ``fails``.
    """
    schedules = names["schedules"]
    if how == "list":
        return [schedule.name async for schedule in schedules.list(prefix=name)]
    if how == "get":
        return (status := await schedules.get(name)) and status.active
    if how != "set":
        methods = (schedules.delete, schedules.pause, schedules.resume, schedules.trigger)
        return await next(method for method in methods if method.__name__ == how)(name)
    options = {"missed": missed, "overlap": overlap, "jitter": jitter, "group": name, "priority": 1}
    when = q.Cron(f"*/{every} * * * * *", tz="Asia/Tokyo", **options) if is_cron else q.Every(every, **options)
    return await schedules.set(name, when, names["Tick"], Work(seconds, fails))


# What the store holds


@dataclasses.dataclass
class ScheduledRun:
    """One run of a schedule. ``since`` and ``until`` are the times at which its start and its end were stored."""

    id: str
    started: float
    since: float
    until: float = math.inf

    @property
    def name(self):
        """The name of the schedule that has started this run."""
        return self.id.rpartition("@")[0]


class ScheduleHistory:
    """Records which schedules exist in the store, and when each of their runs starts and ends."""

    def __init__(self, world):
        self.runs = {}
        self.names = set()
        """The names of the schedules that exist."""
        self.faults_ended_at = math.inf
        """When the faults ended. ``play.py`` waits for the runs that were due earlier, then deletes the schedules."""
        self._world = world

    def record_write(self, component, key, value, process):
        """Note that ``process`` has stored ``value`` for a schedule or for a run of ``Tick``."""
        if component == "schedules":
            (self.names.add if value else self.names.discard)(key)
        elif value:
            if (run := self.runs.get((key, value["started"]))) is None:
                run = self.runs[key, value["started"]] = ScheduledRun(key, value["started"], self._world.now)
                self._world.note(f"starts {key}", process)
            if value.get("ended") and run.until == math.inf:
                run.until = self._world.now
                self._world.note(f"ends {key}", process)


# Random generation


def add_to(story):
    """Return the story with schedules added.

    The schedules are drawn from a separate random generator, so the rest of the story is unchanged.
    """
    rng, events = random.Random(f"schedules {story.seed}"), list(story.events)
    # If the clock jumps by hours, a schedule with missed="all" would start too many runs.
    has_clock_jump = any(event.action == "pass_hours" for event in events)

    def draw(at, how, name):
        options = {"via": rng.randrange(3)} if rng.random() < 0.2 else {}
        if how == "set":
            options |= {
                "every": rng.choice([1, 2, 3]), "is_cron": rng.random() < 0.3, "jitter": rng.choice([0, 0, 0.7]),
                "missed": rng.choice(["once", "skip", *["all"] * 2 * (not has_clock_jump)]),
                "overlap": rng.choice(["skip", "queue", "allow"]), "seconds": rng.choice([0, 0, 0.4, 2.5]),
                "fails": rng.random() < 0.2,
            }  # fmt: skip
        return Event(round(at, 2), "schedule", how=how, name=name, **options)

    for name in ("s", "t")[: rng.choice([1, 2])]:
        events.append(draw(rng.uniform(0, 1), "set", name))
        actions = rng.choices(list(ACTIONS), list(ACTIONS.values()), k=rng.choice([0, 1, 3, 6]))
        events += [draw(rng.uniform(1, story.seconds), how, name) for how in actions]
        for _ in range(rng.choice([0, 1, 3])):
            at, key = round(rng.uniform(0, story.seconds), 2), rng.choice([f"schedules/{name}", f"Tick/{name}"])
            fate = rng.choice(["refused", "failed", "lost", "unanswered", "overtaken"])
            spoil, kill = Event(at, "spoil", cue="commit", of=key, fate=fate), Event(at, "kill", cue="landed", of=key)
            events.append(rng.choice([spoil, spoil, kill]))
    settings = {"schedules": {"retention": rng.choice([0.01, 0.5, 3000])}}
    settings["knobs"] = story.knobs | {"schedules.component.SLOTS": 2, "schedules.component.IDLE_SECONDS": 0.5}
    return Story(story.workflows, sorted(events, key=lambda event: event.at), **story.settings | settings)
