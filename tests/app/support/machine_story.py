"""Plays events against the machine of one run, without a worker, a store or a clock, and notes what it decides."""

import asyncio
import textwrap

import msgspec

from quorate.app.core.records.runs import INPUT, Error, JournalEntry
from quorate.app.core.records.setbacks import FailedAttempt
from quorate.app.workflows.journal.commit import NO_ROWS, SIGNALS
from quorate.app.workflows.journal.records import StartOptions
from quorate.app.workflows.machine import decision as actions
from quorate.app.workflows.machine import events
from quorate.app.workflows.machine.machine import step, wanted_rows
from quorate.app.workflows.machine.run import RunState
from quorate.app.workflows.operations.checking import offline_runtime
from quorate.app.workflows.replay.replay import Replay
from quorate.app.workflows.replay.trial import TrialReplay
from quorate.errors import QuorateError

encode = msgspec.msgpack.encode
UNTOLD = (actions.ScheduleTick, actions.AskForTurn, actions.LoadReplay, actions.ReadJournal, actions.CountEnd)
"""The next line of a story shows these."""


class Story:
    """Its ``lines`` have each event that decides something, with the phase after it, the commit and the actions."""

    keeps_attempts = False
    is_stopping = replays_always = False
    app_version = ""

    def __init__(self, workflow):
        self.program = workflow.__quorate__.cls.__quorate_program__
        self.now, self.lines, self.ids = 0.0, [], 0
        self.record, self.journal, self.signals, self.attempts = None, {}, {}, {}
        self.holds_commits = False
        self.run = RunState(self, self.program, "run", "the run", None, 1, 1 << 20, 100)

    def new_id(self, size):
        self.ids += 1
        return f"{self.ids:0{2 * size}x}"

    def new_holder(self):
        self.ids += 1
        return ("process", self.ids) if self.keeps_attempts else None

    def new_replay(self, program, id, record):
        return Replay(program, id, record, offline_runtime(program.extensions), {})

    def new_trial_replay(self, program, id, record):
        return TrialReplay(program, id, record, offline_runtime(program.extensions), {})

    # What happens

    def start(self, **options):
        self.send(events.Start(encode(None), b"", b"", None, StartOptions(**options) if options else None))

    def finish(self, key, *, fails=False):
        """End the attempt at a step. It is canceled if the run has given the step up."""
        step = self.attempts.pop(key)
        entry = JournalEntry(step.kind, step.name, self.now, step.line, step.digest, ended=self.now, attempts=1)
        entry.is_compensation = step.is_compensation
        if fails or step.is_abandoned:
            entry.error = Error("StepFailed" if fails else "Canceled", "it has failed")
        else:
            entry.value = encode("done")
        self.send(events.AttemptsEnded([events.AttemptResult(key, entry, True)]))

    def fail(self, key, *, mark=None, **options):
        """Let the attempt at a step report an error. Its policy has two attempts, and a pause of a second."""
        step = self.attempts.pop(key)
        entry = self.run.steps.by_key[key].entry or JournalEntry(step.kind, step.name, self.now, step.line, step.digest)
        entry.mark = mark
        policy = {"attempts": 2, "pause": 1.0, "pause_max": 1.0, "jitter": 1.0, "may_fail": True} | options
        failure = FailedAttempt(type="OSError", text="no space", at=self.now, worker="w1", **policy)
        self.send(events.AttemptsEnded([events.AttemptResult(key, entry, True, setback=failure)]))

    def new_owner(self):
        self.lines.append("-- a new owner --")
        self.run = RunState(self, self.program, "run", "the run", self.record, self.run.epoch + 1, 1 << 20, 100)
        self.send(events.Remind(NO_ROWS))

    def send(self, event):
        """Decide an event, and all that the shell would answer. Returns the error that refuses it."""
        pending = [event]
        while pending:
            event, phase = pending.pop(0), self.run.phase
            try:
                decision = step(self.run, event, self.now)
            except QuorateError as error:
                self.lines.append(f"{type(event).__name__}: refused with {type(error).__name__}")
                return error
            self.holds = decision.holds
            self._tell(event, phase, decision)
            if decision.commit is not None and not self.holds_commits:
                self._store(decision.commit)
                pending.append(events.Committed(decision.commit))
            pending += filter(None, map(self._perform, decision.actions))
        return None

    def _store(self, commit):
        self.record = commit.record or self.record
        self.journal = {} if commit.clears_journal else self.journal
        for name, entry, *_ in (*commit.replaced, *commit.entries):
            self.journal[name] = msgspec.structs.replace(entry) if entry else None
        self.journal = {name: entry for name, entry in self.journal.items() if entry}
        self.signals |= {name: row for map, name, row in commit.rows if map == SIGNALS}

    def _perform(self, action):
        if isinstance(action, actions.ScheduleTick):
            return events.Tick()
        if isinstance(action, actions.AskForTurn):
            wanted = wanted_rows(self.run)
            unread = {name: self.run.record.signals[name][0] for name in (wanted.signals if wanted else ())}
            signals = {name: self.signals[f"{name}/{first}"] for name, first in unread.items()}
            return events.Turn(NO_ROWS._replace(signals=signals))
        if isinstance(action, actions.LoadReplay):
            code = self.run.new_replay()
            list(code.replay(self.journal[INPUT], self.journal))
            return events.Loaded(action, code, dict(self.journal))
        if isinstance(action, actions.ReadJournal):
            return events.JournalRead(action, dict(self.journal))
        if isinstance(action, actions.StartAttempt):
            self.attempts[action.step.key] = action.step
        elif isinstance(action, actions.CollectAttempt):
            self.attempts[action.key] = self.run.replay.steps[action.key]
        elif isinstance(action, actions.Unload):
            action.replay.unload()
        return None

    # The story

    def _tell(self, event, phase, decision):
        parts = [f"commit {', '.join(self._describe(decision.commit))}"] if decision.commit is not None else []
        for action in decision.actions:
            if not isinstance(action, UNTOLD):
                key = getattr(getattr(action, "step", action), "key", "")
                parts.append(f"{type(action).__name__} {key}".strip())
        if parts or phase != self.run.phase or isinstance(event, events.Request):
            self.lines.append("; ".join([f"{type(event).__name__}: {self.run.phase}", *parts]))

    def _describe(self, commit):
        if commit.record is not None:
            cancel = commit.record.cancel != (self.record and self.record.cancel) and commit.record.cancel
            status = "queued" if commit.record.is_queued else commit.record.status
            yield f"record ({status}{f', cancel {cancel}' if cancel else ''})"
        yield from (name if entry else f"no {name}" for name, entry, *_ in (*commit.replaced, *commit.entries))
        yield from (f"message {message.method}" for message in commit.messages)

    def assert_reads(self, text):
        """Check the lines since the last check."""
        lines, self.lines = self.lines, []
        assert "\n".join(lines) == textwrap.dedent(text).strip()


def in_loop(test):
    """Run a test in an event loop, which a replay steps out of."""

    def run():
        async def main():
            test()

        asyncio.run(main())

    return run
