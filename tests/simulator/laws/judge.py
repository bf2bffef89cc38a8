"""Helpers for the simulator's checks: they query what happened in a story, and build the reference models."""

import math
from typing import NamedTuple

from simulator.laws import keeping
from simulator.laws.model import Model


class Violation(NamedTuple):
    """A broken guarantee. ``law`` names the guarantee, ``rule`` the part that is broken, and ``text`` the evidence."""

    law: str
    rule: str
    text: str

    def __str__(self):
        return f"{self.law}: {self.rule}\n    {self.text}"


class Judge:
    """The recorded history of one simulated test case (a *story*), with the queries that the checks share."""

    def __init__(self, stage):
        self.stage, self.story, self.world, self.program = stage, stage.story, stage.world, stage.program
        self.store_history, self.witness, self.requests = stage.store_history, stage.witness, stage.requests
        self.first_idle_at = None
        """The first time, after the faults had ended, at which Quorate had caught up with all work that was due."""
        self._models = {}

    def may_miss_write(self, text):
        """Return whether the write to an account with this label or token may never be visible in the store.

        With ``pipeline=True``, one commit can combine that write with the ``close()`` that deletes it.
        """
        return any(text in effect for effect in self.witness.closed_effects) and self.story.accounts.get("pipeline")

    def is_task(self, history):
        return self.story.workflows[history.workflow].kind == "task"

    def journal_segments(self):
        """Return the journal segments of all runs.

        A segment is one version of a run's journal. A restart begins a new one, and so does a ``resume()`` that
        rewrites the journal.
        """
        return [segment for history in self.store_history.histories for segment in history.segments]

    def attempts_in(self, segment):
        """Return the step attempts that began during a journal segment, in workers that still had their session."""
        return [
            attempt
            for attempt in self.witness.attempts
            if attempt.history is segment.history
            and segment.since <= attempt.began < segment.until
            and attempt.has_session(attempt.began)
        ]

    def model_for_version(self, segment, version):
        """Return the reference model of one program version, after it has received the outcomes of ``segment``."""
        key = segment, version, len(segment.writes)
        if key not in self._models:
            self._models[key] = Model(self.program, version, segment)
        return self._models[key]

    def model(self, segment):
        """Return the reference model of a program version that matches the journal segment.

        If no version matches, use the version that ended the run, or else the version that last wrote to the run.
        Return None while ``resume()`` is still rewriting the journal, and after an incompatible deployment.
        """
        if segment.record.is_repairing or self.has_incompatible_deployment(segment):
            return None
        version_min = max((self.program.patches[name] for name in segment.record.patches), default=1)
        versions = [version for version in self._writer_versions(segment) if version >= version_min] or [version_min]
        models = (self.model_for_version(segment, version) for version in versions)
        matching_models = (model for model in models if self.find_difference(model) is None)
        return next(matching_models, None) or self.model_for_version(segment, versions[0])

    def _writer_versions(self, segment):
        """Return the program versions that have written to a segment's run.

        The version that ended the run comes first. The others follow in the order of their last write, newest first.
        """
        ending_writes = [segment.entries["end"].write] if "end" in segment.entries else []
        return dict.fromkeys(write.process.version for write in (*ending_writes, *reversed(segment.history.writes)))

    def has_incompatible_deployment(self, segment):
        """Return whether a deployment has made the code incompatible with this journal segment.

        That happens in three cases:

        * The old version raised ``Bug`` and the run continued past it, but the new version no longer raises it.
        * A rollback restores a bug that was fixed.
        * An old version carries out ``resume()`` on a journal that records a ``patched()`` name from a newer version.
        """
        versions, before_resume = (
            self._writer_versions(segment),
            segment.repair and segment.history.segment_at(segment.since - 1e-9),
        )
        oldest = min(write.process.version for write in segment.writes)
        if before_resume and any(self.program.patches[name] > oldest for name in before_resume.record.patches):
            return True
        if not any(min(versions) < node.options.get("until", 0) <= max(versions) for node in self.story.nodes()):
            return False
        model = self.model_for_version(segment, min(versions))
        versions_in_order = [write.process.version for write in segment.writes]
        return bool(model.bugs) and (model.bugs[0] != model.bug_at or versions_in_order != sorted(versions_in_order))

    def matching_models(self):
        """Return the reference model of each journal segment, leaving out the segments that no model matches."""
        return [
            model for model in map(self.model, self.journal_segments()) if model and self.find_difference(model) is None
        ]

    def find_difference(self, model):
        """Describe how the journal and the step attempts differ from ``model``. Return None if they match."""
        segment = model.segment
        if model.mismatch is not None:
            return model.mismatch
        awaited_steps = {
            (operation.name, operation.arguments[0]) for operation in model.operations if operation.kind == "step"
        }
        for attempt in self.attempts_in(segment):
            if (attempt.step, attempt.at) not in awaited_steps:
                return f"the model does not ask for the {attempt}"
        end = segment.entries.get("end")
        if segment.has_restarted:
            ending = "restarts", model.ending and model.ending[1]
        elif end is None or self.was_ended_without_code(segment):
            return None
        elif end.error is None:
            ending = "returns", end.value
        else:
            has_expected_error = model.ending and end.error["kind"] in str(model.ending[1]).split()
            ending = "raises", model.ending[1] if has_expected_error else end.error["kind"]
        if ending != model.ending:
            awaited = "; ".join(map(str, model.waiting)) or "nothing"
            return f"the run {' '.join(map(str, ending))}, but the model " + (
                " ".join(map(str, model.ending)) if model.ending else f"awaits {awaited}"
            )
        return None

    def was_ended_without_code(self, segment):
        """Return whether the run was ended without running its code: by an operator, or while it was queued."""
        end = segment.entries.get("end")
        if end is None or end.write.status != "canceled":
            return False
        if self.is_task(segment.history):
            return True  # a task has no run() that could react; claims.py checks its cancel
        earlier_writes = [write for write in segment.history.writes if write.at < end.stored_at]
        return bool(earlier_writes and earlier_writes[-1].status == "queued") or any(
            request.action == "end" and request.run == segment.history.name and request.began <= end.stored_at
            and "operator" in end.error["message"]
            for request in self.requests
        )  # fmt: skip

    def earliest_begin(self, model, operation):
        """Return the earliest time at which a step or wait may begin: when the preceding outcome became durable."""
        segment = model.segment
        stored_times = [entry.stored_at for entry in segment.outcomes() if entry.position == operation.position]
        return stored_times[0] if stored_times else segment.entries["input"].stored_at

    def starts_of(self, history):
        """Return the time and the options of each start that may have created a run, by a caller or by a parent.

        The options of ``enqueue`` count from an earlier time, so ``arrival.py`` checks those.
        """
        return [] if self._has_come_from_enqueue(history) else self.other_starts_of(history)

    def _has_come_from_enqueue(self, history):
        labels = (row.label for row in self.stage.enqueued_rows)
        return history.writes[0].record.is_unchecked and history.input in labels

    def other_starts_of(self, history):
        """Return the time and the options of each start with a run's id and input, except for ``enqueue``."""
        starts = [
            (request.began, request.options)
            for request in self.requests
            if request.run == history.name and getattr(request, "value", request.token) == history.input
            if request.action != "enqueue"
        ]
        return starts + [
            (time, operation.options)
            for time, operation in self.requests_of_parents(history, "start")
            if operation.arguments == (history.input,)
        ]

    def requests_of_parents(self, history, method):
        """Return the earliest time and the operation of each call of ``method`` that a run makes for this run's id."""
        return [
            (self.earliest_begin(model, operation), operation)
            for model in self._models_of_parents(history)
            for operation in model.operations
            if (operation.target, operation.name) == (history.name, method)
        ]

    def canceled_executions(self, history):
        """Return the earliest time at which each canceled ``execute()`` of this run's id may have canceled it."""
        return [
            self.earliest_begin(model, execution.start)
            for model in self._models_of_parents(history)
            for execution in model.executions
            if execution.start.target == history.name and execution.canceled_at is not None
        ]

    def _models_of_parents(self, history):
        segments = self.journal_segments() if history.workflow != next(iter(self.story.workflows)) else ()
        return (self.model_for_version(one, version) for one in segments for version in self._writer_versions(one))

    def declares_limit(self, process, limit):
        """Return whether the program version of ``process`` declares the limit.

        ``process`` may also be the ``Stage``, to ask about the version that was deployed last.
        """
        bounds = getattr(self.story, limit)
        return bounds is not None and bounds.get("since", 1) <= process.version < bounds.get("until", 99)

    def is_limit_declared(self, limit):
        """Return whether any living worker declares the limit."""
        return any(self.declares_limit(worker, limit) for worker in self.stage.workers if not worker.is_dead)

    def is_limit_paused(self, limit):
        """Return whether a limit may stay paused for over 100 more seconds. The checks wait out shorter pauses."""
        return self.is_limit_declared(limit) and any(
            request.action == "pause_limit" and request.options["limit"] == limit
            and self.world.now < request.began + request.options.get("seconds", 0.0) - 100
            and not any(
                one.result and request.latest_effect_at(self.stage) < one.began for one in self.resumes_of(limit)
            )
            for request in self.requests
        )  # fmt: skip

    def resumes_of(self, limit):
        return [one for one in self.requests if one.action == "resume_limit" and one.options["limit"] == limit]

    def uses_pool(self, attempt):
        """Return whether an attempt needs a permit of "pool", the limit for steps."""
        return bool(self.program.steps[attempt.step].get("limit")) and self.declares_limit(attempt.process, "pool")

    def count_unseen_failures(self, step, begin, end):
        """Return how many attempts at a transactional step may have failed between the times ``begin`` and ``end``.

        This counts only the failures that ``self.witness`` cannot record, because they happen outside the step's own
        code: database errors, attempts that are lost with their workers, and timeouts.
        """
        if step not in self.program.transactional:
            return 0
        sessions = [
            session
            for worker in self.stage.workers
            for session in worker.connection.sessions
            if session.is_worker_session
        ]
        session_loss_times = [
            min(session.ended_at, session.lost_at)
            for session in sessions
            if not session.client.process.has_left or session.is_forced
            if not keeping.keeps_attempts(session.client.process) or self.program.steps[step].get("limit")
        ]
        session_loss_times += [term.given_away_at for term in self.stage.presence.terms]
        failures = sum(begin <= time <= end for time in (*self.stage.app_database.failures, *session_loss_times))
        return failures + (end - begin) // self.program.steps[step].get("timeout", 600)

    def may_have_lost_result(self, attempt, until):
        """Return whether something has happened before ``until`` that may cost an attempt or its outcome."""
        process = attempt.process
        if keeping.keeps_attempts(process):
            is_discarded = keeping.may_be_discarded(self, attempt, until)
        else:
            is_discarded = self._has_lost_session_or_commit(attempt, until)
        return (
            is_discarded
            or self._has_stopped_alone(attempt)
            or min(process.died_at, until) >= process.stop_began + self.story.stop_seconds
            or (attempt.transaction is not None and self._may_have_lost_error(attempt, until))
        )

    def _has_stopped_alone(self, attempt):
        """If all workers stop together, even a finished attempt may be repeated: nobody is left to store its result."""
        process, stage = attempt.process, self.stage
        if not process.has_left or attempt.how_ended == "canceled":
            return False
        left_at = min(process.died_at, stage.presence.terms_of(process)[-1].left_at)
        if keeping.keeps_attempts(process) and keeping.is_in_outage(stage, process.died_at):
            return not any(one.ready_at < left_at < min(one.stop_began, one.died_at) for one in stage.workers)
        return not stage.had_serving_worker(left_at)

    def _has_lost_session_or_commit(self, attempt, until):
        process, session = attempt.process, attempt.session
        has_lost_session = not attempt.has_session(until) and (
            not process.has_left or session.is_forced or min(session.lost_at, session.expired_at) < process.died_at
        )
        return has_lost_session or any(
            attempt.began <= time <= until and failed is process and key == attempt.history.name
            for time, failed, key in self.stage.store_errors
        )

    def _may_have_lost_error(self, attempt, until):
        """Return whether the run of a transactional attempt has moved while Quorate checked that attempt's rollback.

        Before Quorate stores the error of such a step, it queries the table quorate_marks to make sure that the step's
        transaction has not committed. If the run moves before that query ends, the error is not stored.
        """
        has_raised = attempt.how_ended not in ("succeed", "linger", "canceled")
        writes = [write for write in attempt.history.writes if write.at <= until]
        epoch = [write.record.epoch for write in writes if write.at <= attempt.began][-1]
        return has_raised and writes[-1].record.epoch != epoch

    def finished_at(self, attempt):
        """Return when an attempt's code and transaction have ended. With ``frozen_seconds=0``, its items count too."""
        end = attempt.ended if attempt.transaction is None else attempt.transaction.left_at
        if not attempt.items or attempt.how_ended == "canceled" or attempt.process.frozen_seconds:
            return end
        stored_at = self.store_history.item_stored_at.get(attempt.items[-1], math.inf)
        answer_seconds = 10 * (self.story.latency + self.story.commit_latency)
        return max(end, self.stage.first_calm(stored_at, answer_seconds) + answer_seconds)

    def has_timed_out(self, attempt, until):
        """Return whether an attempt may have reached its step's ``timeout`` before the time ``until``.

        The time to retract the output items of earlier attempts also counts toward the timeout.
        """
        options = self.program.steps[attempt.step]
        began = (attempt.transaction or attempt).began  # the time limit covers the whole transaction
        seconds = min(self.finished_at(attempt), attempt.process.died_at, until) - began
        if "emits" in options and "timeout" in options:
            if attempt.how_ended == "canceled":
                return True
            seconds += 10 * self.story.commit_latency
        is_kept = "keep_late" in options or ("is_plain" in options and attempt.number < options.get("attempts", 10))
        return seconds >= options.get("timeout", 600) - 1e-3 and not is_kept
