"""Plays a story from its first worker to its last erasure, and has the laws judge it.

::

    events ──▶ calm ──▶ an hour passes ──▶ calm ──▶ every run is canceled or ended ──▶ days pass
                 └ progress, audit           └ progress                                   └ nothing stays, all others

While the world calms down, nobody sends a request: stored work has to move by itself.
"""

import collections
import dataclasses
import hashlib
import math
import sys
import warnings

from simulator import callers, laws, seam, shortcuts, spelling
from simulator.faults import Faults
from simulator.laws import audit, due_times, leftovers, progress
from simulator.laws.judge import Judge, Violation
from simulator.stage import Stage
from simulator.world import BOOT

PROGRESS_SECONDS = 90.0
"""The bound of the law *progress*. The longest pause before a retry is a minute."""
AUDIT_SECONDS = 45.0
"""How long status and health may lag behind the rows. Workers count what waits every 15 seconds."""
SKIPS = (60, 600, 3600, 3600, 6 * 3600, 18 * 3600, *[86_400] * 10)


@dataclasses.dataclass
class Verdict:
    violations: list
    transcript: list
    missed: list
    """The events that have not happened, because they are too late or their cue has not come."""
    counts: dict
    """How often the things have happened that a story is made for."""

    @property
    def digest(self):
        return hashlib.sha256(repr(self.transcript).encode()).hexdigest()


def judge(story):
    """Play a story in a child process."""
    spelling.check(story)
    shortcuts.warm_up()
    return seam.isolated(play, story)


def play(story):
    warnings.simplefilter("ignore")  # killed workers leave coroutines that were never awaited
    sys.unraisablehook = lambda _: None
    director = Director(story)
    violations = director.play()
    stage = director.stage
    transcript = [(round(time - director.began, 6), name, text) for time, name, text in stage.world.transcript]
    counts = collections.Counter(write.status for life in stage.ledger.lives for write in life.writes[-1:])
    counts |= {"attempts": len(stage.witness.attempts), "effects": len(stage.ledger.effects)}
    counts |= {"scheduled runs": len(stage.ledger.schedules.runs)}
    transactions = [attempt.transaction for attempt in stage.witness.attempts if attempt.transaction]
    counts |= {"commits of steps": sum(one.committed_at < math.inf for one in transactions)}
    counts |= {"troubles": len(stage.troubles), "passes": stage.world.passes}
    return Verdict(violations, transcript, director.missed, dict(counts))


class Director:
    def __init__(self, story):
        self.story, self.stage = story, Stage(story)
        self.world, self.faults, self.judge = self.stage.world, Faults(self.stage), Judge(self.stage)
        self.began = self._last_event_at = BOOT
        self.missed = []
        self._armed = []
        """The events that wait for their cues, each with the number of cues that it still lets pass."""
        self.world.on_cue = self._give_cue

    def play(self):
        """Return the violations. Those of a later phase would only be consequences, so the first ones end the story."""
        phases = (self._begin, self._play_events, self._calm_down, self._audit, self._wait_an_hour, self._end_runs)
        violations = next(filter(None, (phase() for phase in phases)), None) or self._let_days_pass()
        return laws.check_history(self.judge) + violations

    # Events

    def _begin(self):
        stage = self.stage
        stage.start_worker()
        self.world.run_until(lambda: stage.workers[0].is_serving, 60.0)
        for _ in range(self.story.workers - 1):
            stage.start_worker()
        stage.start_caller()
        if not self.world.run_until(lambda: stage.admin and all(one.is_serving for one in stage.workers), 60.0):
            return [Violation("progress", "the app starts", "the workers or the caller have not started")]
        self.world.run(0.5 + 30 * self.story.commit_latency)
        self.began = self.world.now
        return []

    def _play_events(self):
        elapsed = 0.0
        for event in sorted(self.story.events, key=lambda event: event.at):
            if event.at < self.story.seconds:
                self.world.run(event.at - elapsed)
                elapsed = event.at
                self._arm(event)
            else:
                self.missed.append(event)
        self.world.run(self.story.seconds - elapsed)
        self.missed += [event for event, _ in self._armed]
        self._armed.clear()

    def _arm(self, event):
        if "cue" in event.options:
            self._armed.append([event, event.options.get("skip", 0)])
        else:
            self._perform(event, None)

    def _give_cue(self, cue, subject, process):
        for armed in [armed for armed in self._armed if armed[0].options["cue"] == cue]:
            options = armed[0].options
            wanted = options.get("of") or options.get("run", "")
            if (f"/state/{wanted}".encode() in subject) if cue == "commit" else subject.startswith(wanted):
                armed[1] -= 1
                if armed[1] < 0 and armed in self._armed:
                    self._armed.remove(armed)
                    if options.get("delay") or cue not in ("commit", "attempt", "call"):
                        when = self.world.now + options.get("delay", 0.0)
                        self._last_event_at = max(self._last_event_at, when)
                        self.world.at(when, self._perform, armed[0], process)
                    else:
                        self._perform(armed[0], process)

    def _perform(self, event, cued):
        options = {name: value for name, value in event.options.items() if name not in spelling.TIMING}
        if hasattr(Faults, event.action):
            self.faults.cued = cued
            getattr(self.faults, event.action)(**options)
        else:
            callers.submit(self.stage, event.action, **options)

    # Calm

    def _calm_down(self):
        stage, world = self.stage, self.world
        world.run(max(self._last_event_at - world.now, 0.0) + 1.0)  # for the events that have had their cues
        world.run(max(self.faults.over_at - world.now, 0.0))
        stage.fill()
        self.faults.finish_deployment()
        world.run_until(
            lambda: all(one.is_dead or (one.is_serving and one.version == stage.version) for one in stage.workers),
            120.0,
        )
        world.note("it is calm")
        return self._end_schedules() or self._await_progress()

    def _end_schedules(self):
        """Wait for the runs of the due times so far, and delete the schedules, which would never come to rest."""
        if self.story.schedules is None:
            return []
        rows, requests = self.stage.ledger.schedules, self.stage.requests
        rows.due_until = self.world.now
        violations = self._until_gone(lambda: due_times.find_missing_runs(self.judge), 4 * PROGRESS_SECONDS)

        def delete_all():
            for name in sorted(rows.names):
                callers.submit(self.stage, "schedule", how="delete", name=name)
            asked = (one for one in requests if one.action == "schedule" and not one.process.is_dead)
            is_open = any(one.ended == math.inf for one in asked)
            return [Violation("progress", "a schedule can be deleted", "one is left")] * is_open

        def find_open_tasks():  # their attempts would time out in each skip
            runs = [run for run in rows.runs.values() if run.until == math.inf and self.story.schedules.get("is_task")]
            return [Violation("progress", "a scheduled task ends", f"{run.id} is open") for run in runs]

        violations = violations or self._until_gone(delete_all, PROGRESS_SECONDS)
        return violations or self._until_gone(find_open_tasks, PROGRESS_SECONDS)

    def _await_progress(self):
        violations = self._until_gone(lambda: progress.find_due_work(self.judge), PROGRESS_SECONDS)
        self.judge.calm_at = self.judge.calm_at or self.world.now
        return violations

    def _until_gone(self, find, seconds):
        """Let time pass until ``find`` returns nothing, or else return what it has returned for so many seconds."""
        since, began = {}, self.world.now
        while found := find():
            now = self.world.now
            since = {one: since.get(one, now) for one in found}
            if overdue := [one for one, time in since.items() if now - time > seconds or now - began > 10 * seconds]:
                return overdue
            self.world.run(min(0.25 + (now - began) / 4, 5.0))
        return []

    def _finish(self, coroutine):
        """Run a coroutine in the caller's process."""
        task = self.stage.caller.spawn(coroutine)
        self.world.run_until(task.done, 600.0, 0.02)
        return task.result()

    def _audit(self):
        return self._until_gone(lambda: self._finish(audit.compare_with_rows(self.judge)), AUDIT_SECONDS)

    def _wait_an_hour(self):
        if self._open_lives() or any(self.stage.witness.reminders):
            self._skip(3600)
            return self._await_progress()
        return []

    def _skip(self, seconds):
        self.stage.skip(seconds)
        self.world.run(0.3 + 30 * self.story.commit_latency)

    # The end

    def _open_lives(self):
        return [life for life in self.stage.ledger.lives if life.last.record.ended is None]

    def _ask_all(self, action, runs, **options):
        requests = [callers.submit(self.stage, action, **options, **({"run": run} if run else {})) for run in runs]
        self.world.run_until(lambda: all(request.task.done() for request in requests), 60.0)
        return self._await_progress()

    def _end_runs(self):
        while self.stage.ledger.find_rows("message") and self.world.now < self.judge.calm_at + 10_000:
            self._skip(61)  # for the retries of those that a run refuses
        for action in ("cancel", "end", "end", "end"):  # a clean-up may start further runs
            if violations := self._ask_all(action, [life.name for life in self._open_lives()]):
                return violations
        if self.stage.ledger.find_rows("failed") and (violations := self._ask_all("settle", [None], how="drop")):
            return violations
        if "expire" in (self.story.accounts or {}):
            return self._ask_all("erase", ["Bank/"] * ("has_others" in self.story.accounts))
        keys = {f"{component}/{key.decode()}" for component, key, _ in self.stage.ledger.find_rows("head")}
        return self._ask_all("erase", sorted(key for key in keys if key.startswith(("Account/", "Bank/"))))

    def _let_days_pass(self):
        for seconds in SKIPS:
            self._skip(seconds)
            if not leftovers.in_store(self.judge) and not leftovers.in_workers(self.judge):
                return []
        self.world.run(30.0)
        return leftovers.in_store(self.judge) or leftovers.in_workers(self.judge)
