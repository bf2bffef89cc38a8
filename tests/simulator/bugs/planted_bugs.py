"""Invented bugs in attempts, queues, limits, absences, relays and erasure, for laws that no fixed bug has broken."""

from simulator.bugs.mutations import Edit, Mutation

ATTEMPT = "quorate.app.workflows.attempts.attempt"
CALLER = "quorate.app.calling.caller"
DETACHED = "quorate.app.workflows.attempts.detached"
DRIVER = "quorate.app.workflows.operations.driver"
EARLY = "quorate.app.history.early"
EMITTER = "quorate.app.workflows.attempts.emitter"
ENGINE_LOOP = "quorate.app.tasks.execution.loop"
ERASER = "quorate.app.history.eraser"
EXECUTOR = "quorate.app.tasks.execution.executor"
HANDOVER = "quorate.app.workflows.attempts.handover"
HAPPENINGS = "quorate.app.workflows.machine.happenings"
INQUIRIES = "quorate.app.workflows.attempts.inquiries"
LANES = "quorate.app.tasks.execution.lanes"
LIMIT_SERVER = "quorate.app.limits.server"
MEMBERSHIP = "quorate.app.placement.membership"
OLDEST = "quorate.app.history.oldest"
OUTAGE_WAIT = "quorate.app.calling.outage_wait"
PATIENCE = "quorate.app.placement.patience"
PERMITS = "quorate.app.workflows.attempts.permits"
PRODUCER = "quorate.app.tasks.execution.producer"
RELAY = "quorate.app.delivery.relay"
REQUESTS = "quorate.app.workflows.machine.requests"
ROW_ERASURE = "quorate.app.tasks.erasure"
ROW_STARTS = "quorate.app.delivery.row_starts"
START_SENDER = "quorate.app.delivery.start_sender"
STEPS = "quorate.app.workflows.machine.steps"
TASK_PERMITS = "quorate.app.tasks.execution.permits"
TRANSITIONS = "quorate.app.tasks.transitions"
UPKEEP = "quorate.app.tasks.upkeep"


def _plant(name, symptom, *edits):
    return Mutation(name, symptom, "", edits)


ATTEMPT_BUGS = (
    _plant(
        "hand-over-runs-step-twice",
        "After a run has moved, its step runs on the former owner and on the new one at once.",
        Edit(HAPPENINGS, "if entry.runner is not None:", "if entry.runner is not None and run.is_task:"),
    ),
    _plant(
        "single-attempt-is-retried",
        "A step or a task with attempts=1 runs twice.",
        Edit(STEPS, "entry.attempts < policy.attempts", "entry.attempts < max(policy.attempts, 2)"),
    ),
    _plant(
        "retry-has-no-pause",
        "A failed attempt is repeated at once.",
        Edit(STEPS, "now + jitter * backoff(entry.attempts, policy.pause, policy.pause_max)", "now"),
    ),
)

QUEUE_BUGS = (
    _plant(
        "priorities-are-reversed",
        "The waiting task with the lowest priority begins first.",
        Edit(PRODUCER, "sorted(known, reverse=True)", "sorted(known)"),
    ),
    _plant(
        "group-keeps-its-turn",
        "A group with a backlog starves the other groups of its priority.",
        Edit(PRODUCER, "self.lanes.turns.advance(rivals, priority, turns[-1])", "pass"),
    ),
    _plant(
        "survey-forgets-turns",
        "Whenever a worker surveys the lanes again, the first group gets a further turn.",
        Edit(
            LANES,
            "self.turns.adopt(survey.turns)\n        lanes = list",
            "self.turns._last.clear()\n        lanes = list",
        ),
    ),
    _plant(
        "newest-task-goes-first",
        "A new task overtakes the backlog of its group.",
        Edit("quorate.app.tasks.stores.keys_layout", "(row.due), row.number", "(4e9 - row.due), row.number"),
    ),
    _plant(
        "partial-survey-counts-as-complete",
        "The tasks in the lanes behind a survey's limit wait while workers are idle.",
        Edit(LANES, "= tasks, survey.is_complete, survey.mark", "= tasks, True, survey.mark"),
    ),
    _plant(
        "idle-worker-misses-row",
        "A task that is stored just when the workers become idle waits for the next one.",
        Edit(
            LANES,
            "wait_for_rows(tasks, self._mark)",
            "wait_for_rows(tasks, (await self._store.survey(tasks, None, 1)).mark)",
        ),
    ),
    _plant(
        "lost-attempt-loses-position",
        "A task whose worker has died waits behind all tasks that were started after it.",
        Edit(TRANSITIONS, "lost_at=now)", "lost_at=now, due=now)"),
    ),
)

HANDOVER_BUGS = (
    _plant(
        "fetched-outcome-is-forgotten",
        "A finished step is repeated if its run's new owner fetches the outcome, but fails to store it.",
        Edit(DETACHED, "fault = None if", "self.forget(request.token)\n        fault = None if"),
    ),
)

LIMIT_BUGS = (
    _plant(
        "step-ignores-priority",
        "An urgent step waits at its limit behind all earlier ones.",
        Edit(PERMITS, "record.group, record.priority, since, notify", "record.group, 0, since, notify"),
    ),
    _plant(
        "newest-step-goes-first",
        "Of the steps of one group, the newest gets the permit of a limit first.",
        Edit(PERMITS, "record.priority, since, notify)", "record.priority, -since, notify)"),
    ),
    _plant(
        "group-keeps-its-turn-at-limit",
        "A group with many waiting steps or tasks starves the other groups at a limit.",
        Edit("quorate.app.limits.queue", "self._order.move(lane.priority, lane.group)", "pass"),
    ),
    _plant(
        "limited-task-ignores-priority",
        "An urgent task waits at its limit behind the tasks that have asked before it.",
        Edit(TASK_PERMITS, "group, priority, due, self._wake", "group, 0, due, self._wake"),
    ),
    _plant(
        "limited-task-loses-position",
        "A task waits at its limit behind the steps and tasks of its group that became due after it.",
        Edit(TASK_PERMITS, "due, self._wake)", "due + 60, self._wake)"),
    ),
)

ABSENCE_BUGS = (
    _plant(
        "outage-leaves-one-lease",
        "A worker that needs more than one lease to come back after an outage has its attempts repeated.",
        Edit(PATIENCE, "< REJOIN_LEASES * process.lease", "< process.lease"),
    ),
    _plant(
        "outage-counts-as-freeze",
        "A long outage uses up frozen_seconds, so a worker that is frozen at its end has its attempts repeated.",
        Edit(PATIENCE, "min(evidence.absent_seconds, evidence.joinable_seconds)", "evidence.absent_seconds"),
    ),
    _plant(
        "silent-worker-is-awaited",
        "The attempts of a dead worker on another machine are repeated only after frozen_seconds.",
        Edit(PATIENCE, 'evidence.sign == "silent" or waited_seconds', "waited_seconds"),
    ),
    _plant(
        "frozen-holder-outlasts-timeout",
        "A step in the frozen owner of its run is waited for until frozen_seconds, although its timeout is shorter.",
        Edit(HANDOVER, "is_awaited(process, action.time_limit)", 'is_awaited(process, float("inf"))'),
    ),
    _plant(
        "stopping-worker-stays-away",
        "A worker that loses its session while it stops does not join again, so its attempts are repeated.",
        Edit(MEMBERSHIP, "if self._is_stopping and not self._keeps_attempts():", "if self._is_stopping:"),
    ),
    _plant(
        "replaced-attempt-emits",
        "After a freeze, the items of an attempt that was given away displace those of the attempt that replaced it.",
        Edit(EMITTER, " or self._engine.detached.is_in_doubt(workflow, self._run_key):", ":"),
    ),
    _plant(
        "unwanted-attempt-goes-on",
        "An attempt is not interrupted if its run has ended, or has replaced it, while its worker was away.",
        Edit(INQUIRIES, "detached.forget(origin.runner.token)", "detached.confirm(origin.runner.token)"),
    ),
    _plant(
        "attempt-outlasts-group-permit",
        "An attempt goes on after its permit was lost with the session, so a group exceeds per_group.",
        Edit(ATTEMPT, "(limit.bounds.concurrency or limit.bounds.per_group)", "limit.bounds.concurrency"),
    ),
    _plant(
        "unloaded-run-keeps-holder",
        "A worker keeps each run that has had a step in memory, and the run's next owner may wait for it forever.",
        Edit(DRIVER, "self._attempts.use_holder(None)", "pass"),
    ),
)

RELAY_BUGS = (
    _plant(
        "row-is-deleted-before-start-is-durable",
        "A run is lost if the commit of its start fails.",
        Edit(START_SENDER, "if outcome == STARTED:", "if outcome == STARTED or isinstance(outcome, QuorateError):"),
    ),
    _plant(
        "signal-overtakes-start",
        "A signal from an outbox arrives before the start that was sent ahead of it.",
        Edit(
            RELAY,
            "row.message.key) for row in rows])",
            "row.message.key) for row in rows if row.start])",
        ),
    ),
    _plant(
        "row-overtakes-stored-start",
        "A second row for an id goes straight to the run, while the first one waits as a message.",
        Edit(RELAY, " and key not in in_flight.receivers.get(component, ())", ""),
    ),
)

BUGS_WITH_STORIES = (
    _plant(
        "owner-does-not-check-row",
        "A late copy of a start starts a workflow again after its run was erased.",
        Edit(ROW_STARTS, " and await self._check_row()", ""),
    ),
    _plant(
        "erasure-does-not-wait-for-row",
        "A run is erased before its row is deleted, so the next relay starts it again.",
        Edit(ROW_STARTS, "strict=True) if exists)", "strict=True) if False)"),
    ),
    _plant(
        "erasure-does-not-wait-for-message",
        "A run is erased while the repetition of its start waits as a message, which then starts it again.",
        Edit(ROW_STARTS, ".items() if is_found]", ".items() if False]"),
    ),
    _plant(
        "erasure-ignores-source",
        "A task is erased before its row of the outbox is deleted, so the next relay starts it again.",
        Edit(ROW_ERASURE, "if row.source:", "if False:"),
    ),
    _plant(
        "network-error-voids-token",
        "A step is repeated if its run's new owner briefly cannot reach the former one, whose session is alive.",
        Edit(
            HANDOVER,
            "type=Collected)\n            await self._engine.watcher.change(RETRY_SECONDS)",
            "type=Collected)\n            return Collected()",
        ),
    ),
    _plant(
        "failed-commit-loses-result",
        "A finished step is repeated if the commit of its result fails.",
        Edit(HAPPENINGS, "in (*run.storing, *run.steps.finished):", "in run.steps.finished:"),
    ),
    _plant(
        "outcome-ignores-claim",
        "A worker that comes back stores its result over the attempt that has replaced it.",
        Edit(EXECUTOR, " or stored.row.claim != self.claimed.row.claim", ""),
        Edit(ENGINE_LOOP, "execution.note_read(rows.get(key))", "pass"),
    ),
    _plant(
        "rescue-ignores-frozen-seconds",
        "A task runs twice as soon as its worker loses its session.",
        Edit(UPKEEP, "if not self._is_awaited(stored.row, unseen)", "if True"),
    ),
    _plant(
        "dead-worker-keeps-claim",
        "A task whose worker has died counts as executing forever.",
        Edit(UPKEEP, "if not self._is_awaited(stored.row, unseen)", "if False"),
    ),
    _plant(
        "lost-claim-is-never-given-back",
        "A task never begins if the answer to its claim is lost.",
        Edit(ENGINE_LOOP, "executor.give_back(stored)", "pass"),
    ),
    _plant(
        "cancel-misses-executor",
        "A cancel or a deadline takes seconds to interrupt a task that runs in another worker.",
        Edit("quorate.app.tasks.hints", "self._send(old.claim.worker, new.key)", "pass"),
    ),
    _plant(
        "result-overrides-cancel",
        "A task that ignores its interruption completes in spite of an acknowledged cancel.",
        Edit(TRANSITIONS, " and (not row.cancel or entry.mark is not None)", ""),
    ),
    _plant(
        "second-keeper-does-nothing",
        "No delay or pause of a task ends while the oldest worker is frozen.",
        Edit(UPKEEP, "(0 if keeper.clock.is_manual else 1)", "0"),
    ),
    _plant(
        "losing-worker-stops-looking",
        "A queue stands still if the worker that has won all recent claims freezes.",
        Edit(LANES, "min(PAUSE_SECONDS_PER_WORKER * self._count_workers(), PAUSE_SECONDS_MAX)", "60"),
    ),
    _plant(
        "erasure-ignores-origin",
        "A step that is retried after hours starts its task again.",
        Edit(ROW_ERASURE, " and repeats[row.origin]", " and False"),
    ),
    _plant(
        "erasure-ignores-parents",
        "A task is erased before its parent has its outcome.",
        Edit(ROW_ERASURE, "for row in rows if row.parents}", "for row in rows if False}"),
    ),
    _plant(
        "direct-holder-is-not-checked",
        "A permit leaks if a worker dies between getting it and storing the start of its run.",
        Edit(LIMIT_SERVER, "if self._activation.ending is None:  # otherwise the next server does this", "if False:"),
    ),
    _plant(
        "checked-run-sends-no-leave",
        "A permit leaks if the direct request that returns it is lost, and its run has lasted for over a second.",
        Edit(REQUESTS, "if run.direct_token == event.token:", "if False:"),
    ),
    _plant(
        "direct-holder-is-not-stored",
        "A limit is exceeded after its server has died.",
        Edit(LIMIT_SERVER, "self._store_runs(holders)", "pass"),
    ),
    _plant(
        "kept-result-forgets-failure",
        "A step with attempts=1 runs twice if it fails just before its run is unloaded.",
        Edit(DETACHED, "result.fault, result.setback", "result.fault, None"),
    ),
    _plant(
        "fetched-result-forgets-failure",
        "A step with attempts=1 runs twice if it fails after its worker has lost a session.",
        Edit(DETACHED, "fault, setback=attempt.setback)", "fault)"),
    ),
    _plant(
        "early-erasure-takes-failed-runs",
        "In a crowded store, a failed run is erased before anyone can resume it.",
        Edit(OLDEST, "in ERASABLE_STATUSES", 'in (*ERASABLE_STATUSES, "failed")'),
        Edit(ERASER, " or record.status not in ERASABLE_STATUSES", ""),
    ),
    _plant(
        "early-erasure-ignores-undelivered-outcome",
        "In a crowded store, a child is erased before its parent has its outcome.",
        Edit(ERASER, "if record.parents or head.unsent:", "if False:"),
    ),
    _plant(
        "early-erasure-does-nothing",
        "The store fills up in spite of min_retention.",
        Edit(EARLY, "return await self._erase_batch(usage)", "pass"),
    ),
    _plant(
        "early-erasure-never-stops",
        "Once the store has been crowded, runs are erased early although it has room again.",
        Edit(EARLY, "if any(used > most", "if self._has_announced or any(used > most"),
    ),
    _plant(
        "request-does-not-wait",
        "A task runs again if it enqueues another one during an outage.",
        Edit(OUTAGE_WAIT, "if type(context) is not StepContext or", "if True or"),
    ),
    _plant(
        "result-expires-during-outage",
        "An idempotent call of a task takes effect twice if its answer is lost before an outage of minutes.",
        Edit(CALLER, "min(wait.seconds_left, RETENTION_SECONDS)", "0.0"),
        Edit(CALLER, "outgoing.call.sent_at + outgoing.call.extra.retention", "math.inf"),
    ),
)
"""``test_planted_bugs.py`` has a story for each of these, so they need no seed."""

PLANTED_BUGS = (
    *ATTEMPT_BUGS,
    *QUEUE_BUGS,
    *HANDOVER_BUGS,
    *LIMIT_BUGS,
    *ABSENCE_BUGS,
    *RELAY_BUGS,
    *BUGS_WITH_STORIES,
)
