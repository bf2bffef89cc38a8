"""Invented bugs in attempts, queues, limits, absences, relays and erasure, for laws that no fixed bug has broken."""

from simulator.bugs.mutations import Edit, Mutation

ATTEMPT = "quorate.app.workflows.attempts.attempt"
BACKLOG = "quorate.app.tasks.dispatch.choice"
CALLER = "quorate.app.calling.caller"
COMMITS = "quorate.app.workflows.machine.commits"
DEPUTY = "quorate.app.tasks.intake.deputy"
DETACHED = "quorate.app.workflows.attempts.detached"
DISPATCHER = "quorate.app.tasks.dispatch.dispatcher"
DRIVER = "quorate.app.workflows.operations.driver"
EARLY = "quorate.app.history.early"
EMITTER = "quorate.app.workflows.attempts.emitter"
ERASER = "quorate.app.history.eraser"
EXECUTION = "quorate.app.tasks.dispatch.execution"
HANDOVER = "quorate.app.workflows.attempts.handover"
HAPPENINGS = "quorate.app.workflows.machine.happenings"
HELD_STARTS = "quorate.app.tasks.dispatch.held_starts"
INQUIRIES = "quorate.app.workflows.attempts.inquiries"
INTAKE = "quorate.app.tasks.intake.relay"
LANES = "quorate.app.tasks.intake.rows"
LIMIT_SERVER = "quorate.app.limits.server"
LINK = "quorate.app.tasks.dispatch.link"
MEMBERSHIP = "quorate.app.placement.membership"
OLDEST = "quorate.app.history.oldest"
OUTAGE_WAIT = "quorate.app.calling.outage_wait"
PATIENCE = "quorate.app.placement.patience"
PERMITS = "quorate.app.workflows.attempts.permits"
QUEUES = "quorate.app.tasks.dispatch.worker_queues"
RELAY = "quorate.app.delivery.relay"
REQUESTS = "quorate.app.workflows.machine.requests"
ROSTER = "quorate.app.tasks.dispatch.roster"
ROWS = "quorate.app.workflows.journal.backlog"
ROW_STARTS = "quorate.app.delivery.row_starts"
STALL_MARKS = "quorate.app.tasks.dispatch.stall_marks"
START_SENDER = "quorate.app.delivery.start_sender"
STEPS = "quorate.app.workflows.machine.steps"
TURNS = "quorate.app.tasks.intake.turns"
WINDOWS = "quorate.app.tasks.dispatch.windows"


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

DISPATCHER_BUGS = (
    _plant(
        "priorities-are-reversed",
        "The waiting task with the lowest priority begins first.",
        Edit(ROWS, "PRIORITY_MAX - record.priority", "PRIORITY_MAX + record.priority"),
    ),
    _plant(
        "group-keeps-its-turn",
        "A group with a backlog starves the other groups of its priority.",
        Edit(BACKLOG, "self._order.move(*split_lane(lane.prefix))", "pass"),
    ),
    _plant(
        "reread-forgets-turns",
        "Whenever a dispatcher reads its tasks again, the group with the oldest task gets a further turn.",
        Edit(BACKLOG, "self._close(lane, keeps_turn=True)", "self._close(lane)"),
    ),
    _plant(
        "new-task-overtakes-backlog",
        "An owner with room executes a new task itself, although older tasks wait.",
        Edit(QUEUES, "if rival.has_room_for_backlog():", "if False:"),
    ),
    _plant(
        "full-window-drops-row",
        "The tasks at the end of a long backlog wait for up to ten minutes while workers are idle.",
        Edit(WINDOWS, "self.unread = self.rows.pop().position", "self.rows.pop()"),
    ),
    _plant(
        "dead-worker-keeps-offers",
        "A task never begins if a worker dies between getting its offer and taking it.",
        Edit(DISPATCHER, "self._withdraw_offers(self._pollers.pop(session))", "del self._pollers[session]"),
    ),
    _plant(
        "failed-poll-loses-report",
        "A task waits for up to ten minutes if its owner has briefly failed to reach the dispatcher.",
        Edit(LINK, "self._stale |= stale | dict.fromkeys(row.task for row in changes)", "self._stale |= stale"),
    ),
)

TOKEN_BUGS = (
    _plant(
        "token-is-not-stored",
        "The death of a task's owner repeats an attempt that runs in another worker.",
        Edit(REQUESTS, "if event.runner is not None:", "if False:"),
    ),
    _plant(
        "network-error-voids-token",
        "A task is repeated if its owner briefly cannot reach the executor, whose session is alive.",
        Edit(
            HANDOVER,
            "type=Collected)\n            await self._engine.watcher.change(RETRY_SECONDS)",
            "type=Collected)\n            return Collected()",
        ),
    ),
    _plant(
        "fetched-outcome-is-forgotten",
        "A finished task is repeated if its owner fetches the outcome, but fails to store it.",
        Edit(DETACHED, "fault = None if", "self.forget(request.token)\n        fault = None if"),
    ),
    _plant(
        "cancel-misses-executor",
        "A cancel or a deadline does not interrupt a task that runs in another worker than its owner.",
        Edit(DETACHED, "if request.cancel:", "if False:"),
    ),
    _plant(
        "lost-attempt-loses-position",
        "A task whose executor has died waits behind all tasks that were started after it.",
        Edit(
            COMMITS,
            '"waiting", (entry and entry.until) or due)',
            '"waiting", run.now if open_step.is_inherited else (entry and entry.until) or due)',
        ),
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
        "An urgent task waits at its limit behind the tasks that were offered before it.",
        Edit(EXECUTION, "group, priority, time_of(name)", "group, 0, time_of(name)"),
    ),
    _plant(
        "limited-task-loses-position",
        "A task waits at its limit behind the steps and tasks of its group that became due after it.",
        Edit(EXECUTION, "time_of(name), self._changed.set", "time_of(name) + 60, self._changed.set"),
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
        "failed-commit-loses-result",
        "A finished step is repeated if the commit of its result fails.",
        Edit(HAPPENINGS, "in (*run.storing, *run.steps.finished):", "in run.steps.finished:"),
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
        "valid-row-is-set-aside",
        "No enqueued task runs, because the relay sets each row aside.",
        Edit(INTAKE, "start.version != VERSION", "start.version == VERSION"),
    ),
    _plant(
        "relay-loses-wake-up",
        "A task that is enqueued just when the relay becomes idle waits for the next enqueue.",
        Edit(INTAKE, "True, revision)", "True, (await self._client.range(prefix=INCOMING)).revision)"),
    ),
    _plant(
        "relay-takes-no-turns",
        "The rows of a task wait for a burst of another task.",
        Edit(
            TURNS,
            "self._unanswered_names = unanswered_names",
            "self._unanswered_names, self._position = unanswered_names, INCOMING",
        ),
        Edit(TURNS, "rows, self._position = [], end_of(last)", "return RowTurn([], False, False, revision)"),
    ),
    _plant(
        "relay-ignores-priority",
        "An urgent task takes turns with a burst, or waits behind it.",
        Edit(LANES, "PRIORITY_MAX - priority, group_hash", "PRIORITY_MAX, group_hash"),
    ),
    _plant(
        "relay-ignores-groups",
        "The task of a small group waits for the burst of another group.",
        Edit(LANES, "if group else", "if False else"),
    ),
    _plant(
        "owner-does-not-check-row",
        "A late copy of a start runs a task again after its run was erased.",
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
        "row-is-deleted-before-start-is-durable",
        "A task is lost if the commit of its start fails.",
        Edit(START_SENDER, "if outcome == STARTED:", "if outcome == STARTED or isinstance(outcome, QuorateError):"),
    ),
    _plant(
        "signal-overtakes-start",
        "A signal from an outbox arrives before the start that was sent ahead of it.",
        Edit(
            RELAY,
            "counts = Counter([(message.component, message.key) for _, message, _ in rows])",
            "counts = Counter([(message.component, message.key) for _, message, start in rows if start])",
        ),
    ),
    _plant(
        "row-overtakes-open-start",
        "A second row for an id does not wait for the answer to the first one's start, and wins if that fails.",
        Edit(INTAKE, "if run not in self._starts.open and (", "if ("),
    ),
    _plant(
        "row-overtakes-stored-start",
        "A second row for an id goes straight to the run, while the first one waits as a message.",
        Edit(RELAY, " and key not in in_flight.receivers.get(component, ())", ""),
    ),
)

BUGS_WITH_STORIES = (
    _plant(
        "start-is-held-behind-slow-task",
        "An enqueued task waits in the memory of a busy owner, although another worker has room.",
        Edit(HELD_STARTS, "if is_passed_over or now > start.held_at + seconds or", "if"),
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
        "relay-forgets-next-lane",
        "If more groups have rows than fit into a turn, the same groups get each turn.",
        Edit(TURNS, "section.next_lanes[level] = position", "pass"),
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
    _plant(
        "roster-ignores-stall-marks",
        "A queue stands still while its dispatcher is frozen.",
        Edit(ROSTER, " worker.name not in self._marked,", ""),
    ),
    _plant(
        "stall-mark-stays",
        "A worker that has stalled once never dispatches again.",
        Edit(STALL_MARKS, "op.delete(key)", "op.get(key)"),
    ),
    _plant(
        "stall-mark-outlives-author",
        "A worker never dispatches again if the worker that has marked it dies.",
        Edit(STALL_MARKS, ", owned=True", ""),
    ),
    _plant(
        "deputy-does-nothing",
        "No enqueued task begins while the worker of the relay is frozen.",
        Edit(DEPUTY, "await self._cover_for(worker)", "pass"),
    ),
    _plant(
        "deputy-overtakes-message",
        "While the relay is frozen, the second row of an id starts the run, and the first is set aside.",
        Edit(DEPUTY, " if run not in behind_messages", ""),
    ),
)
"""``test_planted_bugs.py`` has a story for each of these, so they need no seed."""

PLANTED_BUGS = (
    *ATTEMPT_BUGS,
    *DISPATCHER_BUGS,
    *TOKEN_BUGS,
    *LIMIT_BUGS,
    *ABSENCE_BUGS,
    *RELAY_BUGS,
    *BUGS_WITH_STORIES,
)
