"""Checks the promises of calls against what a story's callers saw and what its store holds."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter

from app.support.call_faults.instrumented_app import SCHEDULED
from app.support.call_faults.workload import ATOMIC, KEYS
from quorate import CallFailed, InvalidArgument, NotHappened


class CallChecker:
    def __init__(self, plot, excuses):
        self.plot, self.excuses = plot, excuses
        self.violations = []
        self.inside = []
        """The worker, session, key and kind of all code that is running."""
        self.shown = []
        """The key, log and witness of each state that must be durable."""
        self.results = {}
        self.errors = {}
        self.faults_before = {}
        """For each error, the faults that can have caused it."""
        self._started = set()

    def expect(self, condition, violation):
        if not condition:
            self.violations.append(violation)

    @contextlib.contextmanager
    def running(self, worker, instance, kind, id=None):
        key, session = instance.key, instance.session
        for other, other_session, other_key, other_kind in self.inside:
            is_cut_off = worker.is_cut_off(session) or other.is_cut_off(other_session)
            if other_key == key and (other is worker or not is_cut_off):
                self.expect(kind == other_kind == "read", f"overlap in {key}: {kind} {id} beside a {other_kind}")
        if id is not None:
            self._started.add(id)
            self.excuses.begin(self.plot.invocations[id])
        self.inside.append((worker, session, key, kind))
        try:
            yield
        finally:
            self.inside.remove((worker, session, key, kind))
            if id is not None:
                self.excuses.leave(id)

    def durable_length(self, key):
        return max((len(log) for shown_key, log, _ in self.shown if shown_key == key), default=0)

    def answered(self, invocation, log):
        self.shown.append((invocation.key, log, f"the answer of {invocation.id}"))
        first = self.results.setdefault(invocation.id, log)
        self.expect(log == first or invocation.kind not in ATOMIC, f"{invocation} returned {first}, and then {log}")

    def judge(self, logs, reminders):
        """Check the final logs by key, and the names of the reminders that are left."""
        for key, log, witness in self.shown:
            self.expect(logs[key][: len(log)] == log, f"{witness} showed {log}, and {key} ends with {logs[key]}")
        counts = Counter(itertools.chain(*logs.values()))
        scheduled = Counter(name.partition("/")[0] for name in reminders)
        erased = set()
        for log in logs.values():
            erases = [at for at, step in enumerate(map(self.plot.steps.get, log)) if step and step.action == "erase"]
            erased.update(log[: max(erases, default=0)])
        for invocation in self.plot.invocations:
            self._check_outcome(invocation, counts)
            for step in invocation.steps:
                self._check_step(invocation, step, counts, scheduled, step.token in erased)
        for sender, receiver in itertools.product(KEYS, repeat=2):
            messages = [step.child for step in map(self.plot.steps.get, logs[sender]) if step and step.action == "send"]
            sent = [message.steps[0].token for message in messages if message.key == receiver]
            received = [token for token in logs[receiver] if token in sent]
            self.expect(sent == received, f"{sender} sent {sent}, and {receiver} received {received}")

    def _check_outcome(self, invocation, counts):
        stored = [counts[step.token] for step in invocation.steps]
        error = self.errors.get(invocation.id)
        if invocation.kind not in ("timer", "reminder"):
            self.expect(max(stored, default=0) <= 1, f"{invocation} counted twice")
        if invocation.kind in ATOMIC:
            self.expect(all(stored) or not any(stored), f"{invocation} was stored in part")
            if isinstance(error, CallFailed) and f"injected at put {invocation.id}." in error.text:
                self.expect(not any(stored), f"{invocation} raised, and was stored")
        if invocation.id in self.results:
            self.expect(all(stored), f"{invocation} answered, and was not stored")
        if isinstance(error, (NotHappened, InvalidArgument)):
            self.expect(not any(counts[token] for token in invocation.tokens()), f"{invocation}: untrue {error!r}")
        if isinstance(error, CallFailed) and error.type == "ResultErased":
            self.expect(all(stored), f"{invocation} lost its result, and was not stored")
            return
        if self.plot.erases and invocation.kind == "stream":  # it ends with its instance
            return
        faults = self.excuses.faults_for(invocation)
        if faults <= {"cancel", "delay"} and invocation.id in self._started:
            self.expect(all(stored), f"{invocation} started, and did not finish")
        faults = self.faults_before.get(invocation.id, faults)
        if faults <= {"cancel", "delay"} or (faults <= {"move", "disconnect"} and self._is_repeatable(invocation)):
            self.expect(error is None, f"{invocation} failed without a cause: {error!r}")

    def _is_repeatable(self, invocation):
        nested = (step.child for step in invocation.steps if step.action == "call")
        return invocation.kind in ATOMIC and all(map(self._is_repeatable, nested))

    def _check_step(self, invocation, step, counts, scheduled, is_erased):
        is_stored = counts[step.token] > 0
        if step.action == "schedule":
            count = scheduled[step.token]
            self.expect(
                count == SCHEDULED * (is_stored and not is_erased),
                f"{count} reminders of {step.token}; stored: {is_stored}",
            )
        if step.action in ("send", "remind"):
            has_arrived = counts[step.child.steps[0].token] > 0
            is_canceled = is_erased and step.action == "remind"
            self.expect(has_arrived or is_canceled or not is_stored, f"{step.child} was lost")
            if invocation.kind in ATOMIC:
                self.expect(is_stored or not has_arrived, f"{step.child} came from a call that was not stored")
