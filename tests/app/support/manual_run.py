"""A run whose outcomes a test delivers by hand, without a worker or a store."""

import asyncio

import msgspec

from app.support.apps.scripted_workflow_app import World
from quorate.app.calling.reference import reference_class
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.runs import INPUT, Error, JournalEntry, RunRecord
from quorate.app.model.clock import Clock
from quorate.app.model.context import Runtime
from quorate.app.workflows.replay.replay import Replay, runtime_for_runs

START = 1000.0
FAILED = Error("StepFailed", "it has failed")
NONE = msgspec.msgpack.encode(None)


class ManualRun:
    """Runs ``script(self)`` as the workflow of a :class:`World`. A step ``do(name)`` is known by that name."""

    def __init__(self, script, world=None, *, waits_for_clean_up=True, format=FORMAT):
        self.world = world or World()
        self.program = self.world.Flow.__quorate__.cls.__quorate_program__
        self.record = RunRecord("0" * 24, version=1, status="running", started=START, digest=b"", epoch=1)
        format = format if waits_for_clean_up else 0
        self.record = msgspec.structs.replace(self.record, waits_for_clean_up=waits_for_clean_up, format=format)
        self.entries = {INPUT: JournalEntry("input", INPUT, START, value=NONE)}
        self.now = START
        self._create(script).begin(self.entries[INPUT])
        self._store_patches()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        assert self.replay.unload() is None

    def _create(self, script):
        def reference(definition, *arguments):
            return reference_class(definition)(definition, None, *arguments)

        self.script, self.world.scripts["run"] = script, lambda self, input: script(self)
        runtime = Runtime(self.program.extensions, asyncio.get_running_loop(), None, Clock(), reference, None)
        self.replay = Replay(self.program, "run", self.record, runtime_for_runs(runtime), {})
        return self.replay

    def reload(self, script=None, **options):
        """Unload the run, and replay its journal with the same code or with other code."""
        assert self.replay.unload() is None
        for _ in self._create(script or self.script).replay(self.entries[INPUT], self.entries, **options):
            pass
        self._store_patches()

    def rest(self):
        """Note that the run has waited."""
        self.record = msgspec.structs.replace(self.record, passed=len(self.entries) - 1)

    def _store_patches(self):
        if self.replay.has_new_patches() and self.replay.fault is None:
            self.record = msgspec.structs.replace(self.record, **self.replay.take_patches())

    @property
    def open(self):
        """The steps that the code waits for, by name."""
        return {name_of(step): step for step in self.replay.steps.values() if not step.is_abandoned}

    @property
    def timers(self):
        """The waits that have an end, the earliest first."""
        waits = [step for step in self.replay.waits.values() if step.until is not None]
        return sorted(waits, key=lambda step: step.until)

    @property
    def outcome(self):
        """The result, the kind of the error, "stuck" or "running"."""
        replay = self.replay
        if replay.fault is not None or replay.ending is None:
            return "running" if replay.fault is None else "stuck"
        return msgspec.msgpack.decode(replay.ending.value) if replay.ending.error is None else replay.ending.error.kind

    def deliver(self, key, entry):
        entry.position, entry.ended = len(self.entries), self.now
        assert key not in self.entries
        self.entries[key] = entry
        self.replay.deliver(key, entry)
        self._store_patches()

    def end(self, step, value=None, **fields):
        fields.update(digest=step.digest, is_compensation=step.is_compensation, value=msgspec.msgpack.encode(value))
        self.deliver(step.key, JournalEntry(step.kind, step.name, self.now, step.line, **fields))

    def finish(self, name, **fields):
        self.end(self.open[name], name.upper(), **fields)

    def fire(self):
        """Let the time of the earliest timer come."""
        self.now = self.timers[0].until
        self.end(self.timers[0])

    def signal(self, value=None):
        self.end(next(step for step in self.replay.waits.values() if step.kind == "signal"), value)

    def cancel(self, cancels_tasks=True):
        old_cancel = JournalEntry("cancel", "cancel", self.now)
        self.deliver("cancel", self.replay.cancel_entry(self.now) if cancels_tasks else old_cancel)

    def finish_all(self):
        """Give the open steps their outcomes until there are none, and return the names of those that have run."""
        names = []
        while self.replay.steps and self.replay.fault is None:
            step = next(iter(self.replay.steps.values()))
            if step.is_abandoned:
                self.end(step, error=Error("Canceled", "abandoned"))
            else:
                names.append(name_of(step))
                self.end(step, names[-1].upper())
        return names


def name_of(step):
    return step.method.decode_arguments(step.arguments)[0] if step.name == "do" else step.name
