"""Plays a story (a test scenario) until all its data is erased, and checks the invariants in ``laws/``.

::

    events ──▶ calm ──▶ an hour passes ──▶ calm ──▶ every run is canceled or ended ──▶ days pass
                 └ progress, audit           └ progress                                   └ nothing stays, all others

The second line names the checks at each point. *Progress* finds overdue work, *audit* compares reported status with the
stored rows, and *nothing stays* finds data that is left after the last erasure. *Calm* is a phase after the faults have
ended. No request is sent during it, so stored work has to make progress by itself.
"""

import collections
import dataclasses
import hashlib
import math
import sys
import warnings

from simulator import laws
from simulator.laws import audit, due_times, leftovers, progress
from simulator.laws.judge import Judge, Violation
from simulator.machines import seam
from simulator.machines.world import BOOT_TIME
from simulator.playing import callers, shortcuts
from simulator.playing.faults import Faults
from simulator.playing.stage import Stage
from simulator.stories import spelling

PROGRESS_SECONDS = 90.0
"""How long work may be overdue before that is a violation. This exceeds the longest pause before a retry, a minute."""
AUDIT_SECONDS = 45.0
"""How long status and health may lag behind the stored rows. Workers count their backlog only every 15 seconds."""
AUDITS_MAX = 5
CLOCK_JUMP_SECONDS = (60, 600, 3600, 3600, 6 * 3600, 18 * 3600, *[86_400] * 10)
"""The successive jumps of the clock at the end of a story. The story ends as soon as everything is erased."""


@dataclasses.dataclass
class Verdict:
    """The result of playing one story."""

    violations: list
    transcript: list
    missed: list
    """The events that never happened: they were due after ``story.seconds``, or the moment they awaited never came."""
    counts: dict
    """The numbers of runs in each status, and of attempts, writes to accounts, faults and so on.

    Tests use these numbers to confirm that the generated stories really produce runs, attempts and faults.
    """

    @property
    def digest(self):
        return hashlib.sha256(repr(self.transcript).encode()).hexdigest()


def judge(story):
    """Play a story in a child process, and return its verdict."""
    spelling.check(story)
    shortcuts.warm_up()
    return seam.isolated(play, story)


def play(story):
    """Play a story in this process, and return its verdict.

    This function never undoes its patches of the clocks, so tests call ``judge``, which runs it in a child process.
    """
    warnings.simplefilter("ignore")  # killed workers leave coroutines that were never awaited
    sys.unraisablehook = lambda _: None
    director = Director(story)
    violations = director.play()
    stage = director.stage
    transcript = [(round(time - director.began, 6), name, text) for time, name, text in stage.world.transcript]
    counts = collections.Counter(
        write.status for history in stage.store_history.histories for write in history.writes[-1:]
    )
    counts |= {"attempts": len(stage.witness.attempts), "effects": len(stage.store_history.effects)}
    counts |= {"scheduled runs": len(stage.store_history.schedules.runs)}
    transactions = [attempt.transaction for attempt in stage.witness.attempts if attempt.transaction]
    counts |= {"commits of steps": sum(transaction.committed_at < math.inf for transaction in transactions)}
    counts |= {"troubles": len(stage.fault_intervals), "passes": stage.world.passes}
    return Verdict(violations, transcript, director.missed, dict(counts))


class Director:
    """Takes a story through its phases, and triggers each event at its time or at the moment its ``cue`` names."""

    def __init__(self, story):
        self.story, self.stage = story, Stage(story)
        self.world, self.faults, self.judge = self.stage.world, Faults(self.stage), Judge(self.stage)
        self.began = self._last_delayed_event_at = BOOT_TIME
        self.missed = []
        self._waiting_events = []
        """The events that wait for a moment such as a commit, as ``[event, number of such moments still to skip]``."""
        self.world.on_cue = self._on_cue

    def play(self):
        """Play all phases, and return the violations.

        The first phase that finds a violation ends the story, because later violations would only be its consequences.
        """
        phases = (
            self._start_processes,
            self._play_events,
            self._wait_until_calm,
            self._audit_status,
            self._wait_an_hour,
            self._end_runs,
        )
        violations = next(filter(None, (phase() for phase in phases)), None) or self._let_days_pass()
        return laws.check_history(self.judge) + violations

    # Events

    def _start_processes(self):
        stage = self.stage
        stage.start_worker()
        self.world.run_until(lambda: stage.workers[0].is_serving, 60.0)
        for _ in range(self.story.workers - 1):
            stage.start_worker()
        stage.start_caller()
        if not self.world.run_until(lambda: stage.admin and all(worker.is_serving for worker in stage.workers), 60.0):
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
                self._perform_or_await_cue(event)
            else:
                self.missed.append(event)
        self.world.run(self.story.seconds - elapsed)
        self.missed += [event for event, _ in self._waiting_events]
        self._waiting_events.clear()

    def _perform_or_await_cue(self, event):
        if "cue" in event.options:
            self._waiting_events.append([event, event.options.get("skip", 0)])
        else:
            self._perform(event, None)

    def _on_cue(self, cue, subject, process):
        for entry in [entry for entry in self._waiting_events if entry[0].options["cue"] == cue]:
            options = entry[0].options
            prefix = options.get("of", options.get("run", ""))
            if (f"/state/{prefix}".encode() in subject) if cue in spelling.WRITE_CUES else subject.startswith(prefix):
                entry[1] -= 1
                if entry[1] < 0 and entry in self._waiting_events:
                    self._waiting_events.remove(entry)
                    if options.get("delay") or cue not in (*spelling.WRITE_CUES, "attempt", "call"):
                        when = self.world.now + options.get("delay", 0.0)
                        self._last_delayed_event_at = max(self._last_delayed_event_at, when)
                        self.world.at(when, self._perform, entry[0], process)
                    else:
                        self._perform(entry[0], process)

    def _perform(self, event, cued_process):
        options = {name: value for name, value in event.options.items() if name not in spelling.TIMING_OPTIONS}
        if hasattr(Faults, event.action):
            self.faults.cued_process = cued_process
            getattr(self.faults, event.action)(**options)
        else:
            callers.submit(self.stage, event.action, **options)

    # After the faults have ended

    def _wait_until_calm(self):
        stage, world = self.stage, self.world
        # Let pending events happen first. The option `delay` can postpone an event beyond `story.seconds`.
        world.run(max(self._last_delayed_event_at - world.now, 0.0) + 1.0)
        world.run(max(self.faults.all_ended_at - world.now, 0.0))
        stage.start_missing_worker()
        self.faults.finish_deployment()
        world.run_until(
            lambda: all(
                worker.is_dead or (worker.is_serving and worker.version == stage.version) for worker in stage.workers
            ),
            120.0,
        )
        world.note("it is calm")
        return self._end_schedules() or self._await_progress()

    def _end_schedules(self):
        """Wait until the schedules have started all runs due so far. Then delete them, so that the app can be idle."""
        if self.story.schedules is None:
            return []
        history, requests = self.stage.store_history.schedules, self.stage.requests
        history.faults_ended_at = self.world.now
        violations = self._wait_until_resolved(lambda: due_times.find_missing_runs(self.judge), 4 * PROGRESS_SECONDS)

        def delete_all():
            for name in sorted(history.names):
                callers.submit(self.stage, "schedule", how="delete", name=name)
            schedule_requests = (
                request for request in requests if request.action == "schedule" and not request.process.is_dead
            )
            has_open_request = any(request.ended == math.inf for request in schedule_requests)
            return [Violation("progress", "a schedule can be deleted", "one is left")] * has_open_request

        # Wait for the tasks that schedules have started. The later jumps of the clock would time out their attempts.
        def find_open_tasks():
            runs = [
                run for run in history.runs.values() if run.until == math.inf and self.story.schedules.get("is_task")
            ]
            return [Violation("progress", "a scheduled task ends", f"{run.id} is open") for run in runs]

        violations = violations or self._wait_until_resolved(delete_all, PROGRESS_SECONDS)
        return violations or self._wait_until_resolved(find_open_tasks, PROGRESS_SECONDS)

    def _await_progress(self):
        violations = self._wait_until_resolved(lambda: progress.find_due_work(self.judge), PROGRESS_SECONDS)
        self.judge.first_idle_at = self.judge.first_idle_at or self.world.now
        return violations

    def _wait_until_resolved(self, find_violations, seconds):
        """Advance time until ``find_violations()`` returns nothing, and then return an empty list.

        If violations persist for longer than ``seconds``, return them instead.
        """
        seen_at, began = {}, self.world.now
        while violations := find_violations():
            now = self.world.now
            seen_at = {violation: seen_at.get(violation, now) for violation in violations}
            if overdue := [
                violation for violation, time in seen_at.items() if now - time > seconds or now - began > 10 * seconds
            ]:
                return overdue
            self.world.run(min(0.25 + (now - began) / 4, 5.0))
        return []

    def _run_in_caller(self, coroutine):
        """Run a coroutine to its end in the simulated process that makes requests, and return its result."""
        task = self.stage.caller.spawn(coroutine)
        self.world.run_until(task.done, 600.0, 0.02)
        return task.result()

    def _audit_status(self):
        """Compare what the app reports with its rows. While a step still kills workers, it is not calm: start over."""
        for _ in range(AUDITS_MAX):
            worker_count = len(self.stage.workers)
            violations = self._wait_until_resolved(
                lambda: self._run_in_caller(audit.compare_with_rows(self.judge)), AUDIT_SECONDS
            )
            if not violations or len(self.stage.workers) == worker_count:
                break
        return violations

    def _wait_an_hour(self):
        if self._open_runs() or any(self.stage.witness.reminders):
            self._jump_clock(3600)
            return self._await_progress()
        return []

    def _jump_clock(self, seconds):
        self.stage.jump_clock(seconds)
        self.world.run(0.3 + 30 * self.story.commit_latency)

    # Ending all runs and erasing all data

    def _open_runs(self):
        return [history for history in self.stage.store_history.histories if history.last.record.ended is None]

    def _request_for_each_run(self, action, runs, **options):
        requests = [callers.submit(self.stage, action, **options, **({"run": run} if run else {})) for run in runs]
        self.world.run_until(lambda: all(request.task.done() for request in requests), 60.0)
        return self._await_progress()

    def _end_runs(self):
        while self.stage.store_history.find_rows("message") and self.world.now < self.judge.first_idle_at + 10_000:
            self._jump_clock(61)  # more than the longest retry pause, so messages that runs refuse are resent
            if violations := self._drop_set_aside_messages():  # others may wait behind them
                return violations
        for action in ("cancel", "end", "end", "end"):  # repeated, because a run's clean-up may start new runs
            if violations := self._request_for_each_run(action, [history.name for history in self._open_runs()]):
                return violations
        if violations := self._drop_set_aside_messages():
            return violations
        if "expire" in (self.story.accounts or {}):
            return self._request_for_each_run("erase", ["Bank/"] * ("has_others" in self.story.accounts))
        keys = {f"{component}/{key.decode()}" for component, key, _ in self.stage.store_history.find_rows("head")}
        return self._request_for_each_run("erase", sorted(key for key in keys if key.startswith(("Account/", "Bank/"))))

    def _drop_set_aside_messages(self):
        return self.stage.store_history.find_rows("failed") and self._request_for_each_run("settle", [None], how="drop")

    def _let_days_pass(self):
        for seconds in CLOCK_JUMP_SECONDS:
            self._jump_clock(seconds)
            if not leftovers.find_in_store(self.judge) and not leftovers.find_in_workers(self.judge):
                return []
        self.world.run(30.0)
        return leftovers.find_in_store(self.judge) or leftovers.find_in_workers(self.judge)
