"""Old bugs in runs, messages and limits, as edits that put them back. They were fixed in commits 735118fa..825cc110.

Each mutation reproduces exactly the original misbehavior. If a later fix would hide the bug, the mutation undoes
that fix too. Edits cannot change the compiled core, so a fix there is undone in the Python code around the core.
"""

from simulator.bugs.mutations import Edit, Mutation
from simulator.bugs.planted_bugs import PLANTED_BUGS

ADVANCING = "quorate.app.workflows.machine.advancing"
ATTEMPTS = "quorate.app.workflows.attempts.attempt"
COMPONENT = "quorate.app.workflows.operations.component"
COMMITS = "quorate.app.workflows.machine.commits"
DEFINITION = "quorate.app.workflows.definition"
DRIVER = "quorate.app.workflows.operations.driver"
HAPPENINGS = "quorate.app.workflows.machine.happenings"
REQUESTS_OF_RUNS = "quorate.app.workflows.machine.requests"
HANDLE = "quorate.app.workflows.handle"
HANDLER = "quorate.app.admin.handler"
LIMIT_SERVER = "quorate.app.limits.server"
MAPPING = "quorate.app.workflows.mapping"
OUTPUT_LOG = "quorate.app.workflows.journal.output_log"
POISON = "quorate.app.delivery.poison"
PROGRAM = "quorate.app.workflows.replay.program"
REPAIR = "quorate.app.workflows.machine.repair"
TRIAL = "quorate.app.workflows.replay.trial"
REPLAY = "quorate.app.workflows.replay.replay"
STORED = "quorate.app.workflows.journal.stored"
WAITS = "quorate.app.workflows.machine.waits"

WORKFLOW_TESTS = "tests/app/workflows/"
LIMIT_TESTS = "tests/app/limits/"

_MAP_SKIPS_STOP_CHECK_BEFORE_ITEM = Edit(
    MAPPING, "in self._pending:\n            if self._must_stop(task):", "in self._pending:\n            if False:"
)
_MAP_STOP_CHECK = "if self._must_stop(task):\n                    raise asyncio.CancelledError from error"
_ASSUME_RUN_SAW_ALL_OUTCOMES = Edit(ADVANCING, "run.replay is None or run.steps_done != run.position", "False")
_PERMANENT_ERROR_CHECK = "if not is_transient(error):"

CANCEL_BUGS = (
    Mutation(
        "cancel-is-an-ordinary-error",
        "gather(return_exceptions=True) hides a cancel, a task on a plain future misses it, and it breaks locks.",
        "f5225562",
        (Edit(REPLAY, "elif not old_rules.cancels_only_awaits(entry):", "elif False:"),),
        WORKFLOW_TESTS + "test_cancel.py::test_canceled_run_does_not_ship_after_gathering_errors",
    ),
    Mutation(
        "pending-task-cancel-hits-compensations",
        "A run whose main task ends with a pending Task.cancel() is stuck instead of running its compensations.",
        "f5225562",
        (Edit(REPLAY, "if is_cancel_pending(self._main):", "if False:"),),
        WORKFLOW_TESTS + "test_cancel.py::test_pending_cancel_of_the_main_task_does_not_reach_the_compensations",
    ),
    Mutation(
        "outcome-behind-bug-blocks-cancel",
        "A cancel does not end a run with a bug if one of its calls has ended while it was stuck.",
        "dbca8cbc",
        (
            Edit(
                REPLAY,
                'entry.position > acted_on and not (has_old_cancel and entry.kind == "cancel")',
                'entry.shares_commit or (entry.kind == "cancel" and entry.cancels_tasks)',
            ),
            _ASSUME_RUN_SAW_ALL_OUTCOMES,
        ),
        WORKFLOW_TESTS + "test_cancel.py::test_bug_can_be_canceled_if_only_outcomes_of_open_steps_are_left",
    ),
    Mutation(
        "canceled-bug-forgets-its-progress",
        "A run is canceled after a bug. Once the bug is fixed, the run gets other compensations, or is stuck.",
        "83f9c3f3",
        (Edit(REPLAY, "entry.value = msgspec.msgpack.encode(self._describe_progress())", "pass"),),
        WORKFLOW_TESTS + "test_cancel.py::test_canceled_bug_ends_the_same_way_after_any_fix",
    ),
    Mutation(
        "outcome-beside-bug-is-overwritten",
        "A cancel that ends a bug replaces the stored result of a step that has shared a commit with the bug's cause.",
        "83f9c3f3",
        (
            Edit(
                HAPPENINGS,
                "if replay.fault is None or replay.can_cancel_bug():",
                'if replay.fault is None or entry.kind == "cancel":',
            ),
        ),
    ),
    Mutation(
        "abandoned-step-makes-run-stuck",
        'A canceled run is stuck because the last attempt of a step with on_exhausted="stuck" fails after the cancel.',
        "9779fae0",
        (Edit(ATTEMPTS, '== "fail" or self._is_abandoned', '== "fail"'),),
        WORKFLOW_TESTS
        + "test_step_decisions.py::test_last_attempt_that_fails_after_a_cancel_does_not_make_the_run_stuck",
    ),
    Mutation(
        "restart-outlives-cancel",
        "A run restarts although a cancel or its deadline has reached it in the clean-up of restart().",
        "6a0a05cf",
        (Edit(REPLAY, "self._restart = None  # the cancel overrides", "pass  #"),),
        WORKFLOW_TESTS + "test_interruptions.py::test_cancel_during_the_clean_up_of_a_restart_is_kept",
    ),
    Mutation(
        "map-goes-on-after-cancel",
        "q.map(return_exceptions=True) starts further items after the run's cancel if the clean-up of an item fails.",
        "6a0a05cf",
        (
            _MAP_SKIPS_STOP_CHECK_BEFORE_ITEM,
            Edit(
                MAPPING,
                _MAP_STOP_CHECK,
                _MAP_STOP_CHECK.replace(":", " and (isinstance(error, Canceled) or not _is_run_canceled()):"),
            ),
        ),
        WORKFLOW_TESTS + "test_interruptions.py::test_map_starts_no_item_after_a_cancel_whose_clean_up_fails",
    ),
    Mutation(
        "map-goes-on-after-timeout",
        "q.map(return_exceptions=True) starts further items after a timeout or the run's end if a clean-up fails.",
        "32b1ec30",
        (
            _MAP_SKIPS_STOP_CHECK_BEFORE_ITEM,
            Edit(MAPPING, _MAP_STOP_CHECK, _MAP_STOP_CHECK.replace(":", " and _is_run_canceled():")),
        ),
        WORKFLOW_TESTS + "test_interruptions.py::test_interrupted_map_starts_no_item_after_a_clean_up_that_fails",
    ),
    Mutation(
        "map-cuts-off-clean-up",
        "In a canceled q.map(return_exceptions=True), a clean-up that fails interrupts those of the other items.",
        "32b1ec30",
        (
            Edit(
                MAPPING,
                _MAP_STOP_CHECK,
                "if _is_run_canceled() and not isinstance(error, Canceled): [one.cancel() for one in self._tasks]\n"
                "                " + _MAP_STOP_CHECK,
            ),
        ),
        WORKFLOW_TESTS
        + "test_interruptions.py::test_clean_up_that_fails_in_a_canceled_map_does_not_interrupt_the_others",
    ),
    Mutation(
        "map-fails-with-eager-tasks",
        "q.map fails outside of a run if the loop has an eager task factory.",
        "8c856c08",
        (Edit(MAPPING, "task = asyncio.current_task()", "self._tasks[task := asyncio.current_task()]"),),
        WORKFLOW_TESTS + "test_map.py::test_map_works_outside_of_a_run_and_with_eager_tasks",
        needs="q.map outside of a run, and asyncio.eager_task_factory",
    ),
)

TIMING_BUGS = (
    Mutation(
        "stored-signal-loses-to-timeout",
        "A wait times out although its signal was stored before the run reached that wait.",
        "9c7db4d6",
        (Edit(WAITS, "if step.position > record.passed:", "if False:"),),
        WORKFLOW_TESTS + "test_run_waits.py::test_signal_wins_by_its_time_or_if_the_run_has_not_reached_its_wait",
    ),
    Mutation(
        "timeout-shares-commit-with-sleep",
        "After an outage, a timeout around a sleep and a wait fires although the signal or child had arrived in time.",
        "56900779",
        (Edit(WAITS, "min(ended, now) if record.signals or self._children else now", "now"),),
        WORKFLOW_TESTS
        + "test_run_costs.py::test_timeout_that_has_passed_in_an_outage_loses_against_what_was_stored_in_time",
    ),
    Mutation(
        "run-starts-after-deadline",
        "A run whose deadline has passed before it begins still executes its code.",
        "79a41030",
        (
            Edit(
                REQUESTS_OF_RUNS,
                "return has_passed and",
                "return False and",
            ),
        ),
        WORKFLOW_TESTS + "test_queued_runs.py::test_run_whose_deadline_has_passed_starts_no_step",
    ),
    Mutation(
        "resumed-run-starts-after-deadline",
        "A failed run that is resumed after its deadline starts steps.",
        "32b1ec30",
        (
            Edit(REPAIR, "record.deadline is not None and record.deadline <= now", "False"),
            Edit(
                "quorate.app.workflows.machine.run",
                "self.is_past_deadline = record.deadline <= now",
                "self.is_past_deadline = False",
            ),
        ),
    ),
    Mutation(
        "long-run-misses-timer-behind-limit",
        "A run with a long journal gets its timer up to ten seconds late while one of its steps waits for a permit.",
        "3e2a04d2",
        (Edit(COMMITS, "if steps.queued and run.record.timer is not None:", "if False:"),),
        WORKFLOW_TESTS + "test_step_limits.py::test_timer_of_a_long_run_fires_while_a_step_waits_for_a_place",
    ),
)

DEPLOYMENT_BUGS = (
    Mutation(
        "old-code-takes-other-branch",
        "Code without a patch runs the old step although the run has begun the step behind that patch.",
        "f5225562",
        (Edit(REPLAY, "self._patches.describe_missing_patch(entries)", '""'),),
        WORKFLOW_TESTS + "test_patch_anchors.py::test_old_code_is_stuck_until_the_step_behind_the_patch_has_an_outcome",
    ),
    Mutation(
        "patch-stays-known-after-rollback",
        "Patched code takes the new branch although older code has begun the old step after a rollback.",
        "0518c513",
        (
            Edit(
                COMMITS,
                "for name in run.record.known_patches if name in run.program.patches",
                "for name in run.record.known_patches",
            ),
            Edit(
                REPLAY,
                "self.position <= self._last_stored_position and not self.steps.keys() >= self._open_steps",
                "False",
            ),
        ),
        WORKFLOW_TESTS + "test_moves.py::test_patched_code_follows_the_old_branch_that_a_rollback_has_taken",
    ),
    Mutation(
        "settled-outcome-hides-unseen-one",
        "If a run moves with several outcomes that its code has not seen, q.logger drops lines and patched() is false.",
        "83f9c3f3",
        (_ASSUME_RUN_SAW_ALL_OUTCOMES,),
    ),
    Mutation(
        "changed-type-makes-run-stuck",
        "An open run is stuck after the class of a step's argument has gained or lost a field.",
        "6b623e06",
        (
            Edit(
                PROGRAM,
                "return method.digests.compare_steps(data, shape, stored, entry.digest, entry.shape)",
                'return ""',
            ),
        ),
        WORKFLOW_TESTS + "test_changed_input_types.py::test_run_and_kept_results_survive_a_change_of_their_type",
    ),
    Mutation(
        "changed-type-refuses-repeated-start",
        "A repeated start is refused as another input after the class of the input has gained or lost a field.",
        "6b623e06",
        (Edit(PROGRAM, "self._input_shapes.difference((input,), shape, first, record.shape, has_old_digest)", '""'),),
        WORKFLOW_TESTS + "test_changed_input_types.py::test_run_and_kept_results_survive_a_change_of_their_type",
    ),
    Mutation(
        "generated-field-refuses-repeated-start",
        "A repeated start is refused as another input if its pydantic model has a field with a default factory.",
        "6b623e06",
        (Edit("quorate.app.model.methods", "self._read_generated_paths(data, arguments)", "pass"),),
        WORKFLOW_TESTS + "test_changed_input_types.py::test_same_body_with_generated_fields_starts_a_run_once",
    ),
    Mutation(
        "changed-type-refuses-open-call",
        "A run is stuck if the type of a call's argument changes after the call has run, but before the run knows it.",
        "447af54f",
        (Edit(ATTEMPTS, "extra.shape = step.shape", "pass"),),
        WORKFLOW_TESTS
        + "test_changed_input_types.py::test_open_call_of_a_run_finds_its_result_after_its_type_has_changed",
    ),
    Mutation(
        "replay-ignores-shape-of-arguments",
        "An open run is stuck after a type has changed if a step's argument has a field that a model has generated.",
        "0db23b40",
        (Edit(REPLAY, "step.digest, entry, step.shape)", "step.digest, entry)"),),
    ),
)

SLOT_MOVE_BUGS = (
    Mutation(
        "planned-move-repeats-step",
        "A step is interrupted after two seconds and repeated when its slot moves to a worker that joins.",
        "9c7db4d6",
        (Edit(DRIVER, "self._activation.owned.is_moving and self._engine.can_hand_over", "False"),),
        WORKFLOW_TESTS + "test_moves.py::test_steps_go_on_when_a_worker_joins",
    ),
    Mutation(
        "stop-repeats-step",
        "A stopping worker does not wait for its steps within stop_seconds, so they are repeated.",
        "9c7db4d6",
        (Edit("quorate.app.worker.stopping", "while self._may_wait() and", "while False and"),),
    ),
    Mutation(
        "outage-counts-as-attempt",
        "A step, message or reminder fails with WorkerLost after three lost sessions, although no worker has died.",
        "9c7db4d6",
        (Edit(POISON, "return any(epoch in worker.survived", "return any(False and epoch in worker.survived"),),
        WORKFLOW_TESTS + "test_deaths.py::test_outages_count_no_attempt",
    ),
    Mutation(
        "death-counts-for-innocent-steps",
        "Long steps fail with WorkerLost because another step keeps killing their worker.",
        "9c7db4d6",
        (
            Edit(POISON, "[: self._started_counts[level] + 1]", "[:1]"),
            Edit(POISON, "trial.note = TrialNote(trial.note.epoch, rounds=trial.note.rounds)", "pass"),
        ),
        WORKFLOW_TESTS + "test_deaths.py::test_step_that_kills_its_worker_is_found_and_the_others_lose_nothing",
    ),
    Mutation(
        "moved-attempt-counts-as-canceled",
        "A step that fails after its run has moved raises Canceled in the run, and is not retried.",
        "029db41c",
        (
            Edit(
                ATTEMPTS,
                "site.engine.worker_name(), is_abandoned=",
                "site.engine.worker_name(), is_abandoned=step.is_abandoned or ",
            ),
            Edit(ATTEMPTS, "_abandoned:\n            entry.", "_abandoned or step.is_abandoned:\n            entry."),
        ),
        WORKFLOW_TESTS + "test_moves.py::test_time_limit_and_failure_of_an_attempt_reach_the_new_owner",
    ),
    Mutation(
        "deactivation-loses-outcomes",
        "A planned move repeats steps that have ended, if it meets a transaction of their run that has just begun.",
        "18f36ec3",
        (Edit(DRIVER, "if not (is_closing and isinstance(error, Moved)):", "if True:"),),
    ),
    Mutation(
        "run-goes-on-after-slot-is-lost",
        "A run starts a step, or leaves a ticket in a limit's queue, just after its worker has lost the slot.",
        "a8e488cd",
        (
            Edit(
                DRIVER,
                "self._activation.ending is not None and not self._is_closing:",
                'getattr(self, "_became_inactive", None) is not None and not self._is_closing:',
            ),
        ),
        WORKFLOW_TESTS
        + "test_step_limits.py::test_run_starts_no_step_and_leaves_no_ticket_right_after_its_slot_is_lost",
    ),
    Mutation(
        "stopping-worker-joins-again",
        "Runs and messages wait for a worker that has gone, because it opened a new session while it was stopping.",
        "e66afeb2",
        (
            Edit(
                "quorate.app.placement.membership", "if self._is_stopping and not self._keeps_attempts():", "if False:"
            ),
        ),
        WORKFLOW_TESTS + "test_moves.py::test_stopping_worker_without_attempts_does_not_come_back_after_a_lost_session",
    ),
)

RESUME_BUGS = (
    Mutation(
        "failed-parent-drops-outcome-of-child",
        "A resumed run waits forever for a child that has ended while the run was failed.",
        "98768909",
        (
            Edit(
                REQUESTS_OF_RUNS,
                "if renewals < event.forgotten_before:",
                'if renewals < event.forgotten_before or run.phase == "failed":',
            ),
        ),
        WORKFLOW_TESTS + "test_repair.py::test_resumed_run_gets_the_result_of_a_child_that_ended_while_it_was_failed",
    ),
    Mutation(
        "patch-in-handler-blocks-resume",
        "A resumed run is stuck because it has called patched() in an except or finally block of its failure.",
        "09ce483b",
        (Edit(REQUESTS_OF_RUNS, "anchors.items() if anchor.position < position}", "anchors.items()}"),),
        WORKFLOW_TESTS + "test_repair.py::test_patch_in_the_handler_of_a_failure_does_not_hold_up_the_resumed_run",
    ),
    Mutation(
        "restart-keeps-starts-of-children",
        "A run that restarts after a repair skips the start of its child, and waits for it forever.",
        "9584b15d",
        (
            Edit(
                HAPPENINGS,
                "        run.steps = OpenSteps()",
                "        old, run.steps = run.steps.reusable_outcomes, OpenSteps(); run.steps.reusable_outcomes = old",
            ),
        ),
        WORKFLOW_TESTS + "test_repair.py::test_run_that_restarts_after_a_repair_starts_its_child_again",
    ),
    Mutation(
        "loaded-run-ignores-repair",
        "resume(from_step=) is accepted, but a new owner that has just loaded the stuck run keeps the old journal.",
        "98acc65d",
        (
            Edit(
                REQUESTS_OF_RUNS,
                'elif run.phase == "retrying" and event.from_step is None:',
                'elif run.phase == "retrying":',
            ),
        ),
        WORKFLOW_TESTS + "test_repair.py::test_repair_is_carried_out_if_a_new_owner_has_just_loaded_the_stuck_run",
    ),
    Mutation(
        "compensation-leaves-no-entry",
        "A repair continues behind steps that a compensation has partly undone before it gave up.",
        "d7871a40",
        (Edit("quorate.app.workflows.machine.steps", "entry.until = now\n        return", "return"),),
        WORKFLOW_TESTS + "test_repair.py::test_compensation_that_gave_up_at_its_first_attempt_counts_as_run",
    ),
    Mutation(
        "repaired-wait-times-out-at-once",
        "A run that has failed with WaitTimeout fails again at once when it is resumed at that wait.",
        "4697a188",
        (Edit("quorate.app.workflows.machine.repairing", "resumed=resumed", "resumed=0.0"),),
        WORKFLOW_TESTS + "test_repair.py::test_wait_that_has_timed_out_gets_its_whole_time_again",
    ),
    Mutation(
        "resume-repeats-handled-failure",
        "resume() also repeats a step whose failure the run has caught, and its fallback.",
        "4697a188",
        (Edit(TRIAL, "if not others:\n            return set()", "if True:\n            return set(others)"),),
        WORKFLOW_TESTS + "test_repair.py::test_failure_that_the_run_has_handled_keeps_its_fallback",
    ),
    Mutation(
        "resume-misses-earlier-failure-of-group",
        "A run that an exception group has ended fails again after resume() if the first error is not the oldest.",
        "83f9c3f3",
        (Edit("quorate.app.workflows.journal.records", "position=earliest", "position=errors[0].position"),),
    ),
    Mutation(
        "repair-runs-code-of-queued-run",
        "resume(from_step=) executes the code of a queued run, which has no permit yet.",
        "f9ea979a",
        (Edit(COMPONENT, '(phase == "asleep" and await', '(phase in ("asleep", "queued", "delayed") and await'),),
        LIMIT_TESTS + "test_mishaps.py::test_repair_of_a_queued_run_is_refused_without_running_its_code",
    ),
)

OUTPUT_BUGS = (
    Mutation(
        "item-of-bug-replaces-right-one",
        "Readers get an item that code with a bug has emitted, and never the one of the corrected code.",
        "77da930b",
        (
            Edit(
                ADVANCING,
                "is None:\n        _store_items(run, replay)\n    elif",
                "is None or replay.emitted and replay.can_cancel_bug():\n        _store_items(run, replay)\n    elif",
            ),
        ),
        WORKFLOW_TESTS + "test_outputs.py::test_item_that_a_bug_causes_does_not_replace_the_right_one",
    ),
    Mutation(
        "repair-behind-gap-loses-items",
        "Items of a run are lost by a repair behind a gap that an earlier repair has left in the positions.",
        "77da930b",
        (Edit(REPAIR, "min(position, entries[last].position + 1)", "position"),),
        WORKFLOW_TESTS + "test_outputs.py::test_no_item_is_lost_by_a_repair_behind_a_gap_in_the_positions",
    ),
    Mutation(
        "retracted-items-count-toward-maximum",
        "A run that is stuck with too many items stays stuck after a repair that has retracted them.",
        "77da930b",
        (Edit(OUTPUT_LOG, "summary.last_emit = count,", "summary.last_emit = summary.count,"),),
        WORKFLOW_TESTS + "test_outputs.py::test_run_with_too_many_items_can_begin_again_with_fewer",
    ),
)

RUN_REQUEST_BUGS = (
    Mutation(
        "signals-share-idempotency-keys",
        "A signal is dropped or refused because another signal of that run has had the same idempotency_key.",
        "fbd87865",
        (Edit("quorate.app.state.view", "if scopes and has_key and", "if False and"),),
        WORKFLOW_TESTS + "test_signal_keys.py::test_two_signals_with_one_key_both_arrive_once",
    ),
    Mutation(
        "late-copy-starts-erased-run",
        "A late copy of a start that has been answered starts an erased run again.",
        "fb613ca2",
        (Edit(COMPONENT, "if is_late_copy and stored.record is None:", "if False:"),),
        WORKFLOW_TESTS + "test_answers.py::test_late_copy_of_a_start_is_refused_after_its_run_has_left_no_remnant",
    ),
    Mutation(
        "execute-misses-ended-run",
        "execute() of a run that has ended raises NoSuchRun if that run is erased between its two requests.",
        "fb613ca2",
        (
            Edit(
                COMPONENT,
                "HeldAnswer(invocation, self._activation, await driver.stored.outcome())",
                "pass",
            ),
        ),
        WORKFLOW_TESTS + "test_answers.py::test_execute_of_an_ended_run_leaves_no_gap_for_its_erasure",
    ),
    Mutation(
        "execute-shows-end-that-is-not-durable",
        "execute() raises Canceled for an operator's end of the run that has not been stored.",
        "fb613ca2",
        (Edit(DRIVER, "self.stored.last_entry if self.stored.is_durable() else None", "self.stored.last_entry"),),
        WORKFLOW_TESTS + "test_answers.py::test_execute_does_not_answer_with_an_end_that_an_operator_has_not_stored",
    ),
    Mutation(
        "result-fails-when-worker-dies",
        "result() raises ConnectionLost for a healthy run after its worker has died.",
        "6a0a05cf",
        (Edit(HANDLE, _PERMANENT_ERROR_CHECK, "if not is_transient(error) or isinstance(error, ConnectionLost):"),),
        WORKFLOW_TESTS + "test_interruptions.py::test_result_keeps_waiting_after_the_worker_is_killed",
    ),
    Mutation(
        "result-fails-while-store-is-away",
        "result() raises CallFailed if the store cannot read a large outcome for a moment.",
        "32b1ec30",
        (Edit(COMPONENT, _PERMANENT_ERROR_CHECK, "if True:"),),
        WORKFLOW_TESTS + "test_interruptions.py::test_result_waits_while_the_store_cannot_read_a_large_outcome",
    ),
    Mutation(
        "result-waits-for-denied-read",
        "result() waits forever if the store denies the read of a large outcome.",
        "8c856c08",
        (Edit(COMPONENT, _PERMANENT_ERROR_CHECK, "if False:"),),
        WORKFLOW_TESTS + "test_interruptions.py::test_result_does_not_wait_for_a_store_that_denies_access",
    ),
    Mutation(
        "ended-run-stays-among-problems",
        "A run that an operator has ended while its step was failing stays in the list of what fails.",
        "6a0a05cf",
        (
            Edit(
                COMMITS,
                "math.inf, (), NO_FAILING_STEPS",
                "math.inf, (), NO_FAILING_STEPS if run.replay and run.replay.ending else None",
            ),
        ),
        WORKFLOW_TESTS + "test_interruptions.py::test_run_that_an_operator_ends_leaves_no_problem",
    ),
)

LIMIT_BUGS = (
    Mutation(
        "rate-counts-step-before-its-code",
        "Steps start closer together than their rate allows if middleware or the retraction of items delays some.",
        "f9ea979a",
        (
            Edit(
                ATTEMPTS,
                "proceed = functools.partial(self._report_start_and_proceed, proceed)",
                "self._report_start_and_proceed(lambda: None)",
            ),
        ),
        LIMIT_TESTS + "test_mishaps.py::test_rate_counts_a_step_from_the_start_of_its_code",
    ),
    Mutation(
        "removed-limit-stays-paused",
        "Runs stay queued for a paused limit that no worker declares any more.",
        "f9ea979a",
        (Edit(LIMIT_SERVER, "0.0 if is_retired else self._record.paused_until", "self._record.paused_until"),),
        LIMIT_TESTS + "test_mishaps.py::test_pause_ends_when_no_worker_declares_the_limit",
    ),
    Mutation(
        "removed-workflow-keeps-places",
        "A limit loses the permits of a workflow for good if that is removed while no worker runs, and declared again.",
        "f9ea979a",
        (Edit(LIMIT_SERVER, "self._forget_removed_runs(runs)", "self._forget_removed_runs([])"),),
        "tests/app/admin/test_limit_commands.py::test_places_of_a_workflow_that_was_removed_and_is_declared_again_are_returned",
    ),
    Mutation(
        "operator-drops-message-of-limit",
        "A permit leaks, or a run stays queued forever, after an operator has dropped a message from or to a limit.",
        "f9ea979a",
        (Edit(HANDLER, "self._check_may_drop(owned, message)", "pass"),),
        LIMIT_TESTS + "test_mishaps.py::test_operator_can_neither_drop_the_messages_of_a_limit_nor_erase_it",
    ),
    Mutation(
        "operator-erases-limit",
        "Runs stay queued forever after an operator has erased the key of their limit.",
        "f9ea979a",
        (Edit(HANDLER, "if owned.definition.name.startswith(PREFIX):", "if False:"),),
        LIMIT_TESTS + "test_mishaps.py::test_operator_can_neither_drop_the_messages_of_a_limit_nor_erase_it",
    ),
    Mutation(
        "dropping-all-stops-at-limit",
        "Dropping all messages is refused halfway if one of them belongs to a limit.",
        "c0f2a633",
        (Edit("quorate.app.admin.state", 'if (id, action) == ("all", "drop"):', "if False:"),),
        LIMIT_TESTS + "test_mishaps.py::test_operator_can_neither_drop_the_messages_of_a_limit_nor_erase_it",
        needs="the answer of the command that drops all messages",
    ),
    Mutation(
        "operator-removes-limit-with-runs",
        "Runs stay queued forever after an operator has removed their limit from a stopped app.",
        "c0f2a633",
        (Edit("quorate.app.admin.removal", 'if (component or "").startswith(PREFIX) and', "if False and"),),
        "tests/app/admin/test_limit_commands.py::test_limit_with_runs_is_not_removed",
    ),
    Mutation(
        "pause-is-answered-before-commit",
        "A limit grants permits although pause() has returned, because its server has died before the commit.",
        "91603a12",
        (
            Edit(LIMIT_SERVER, "raise Refused(self._activation.state.key.discarded())", "pass"),
            Edit(LIMIT_SERVER, "await batch.wait()", "pass"),
        ),
        LIMIT_TESTS + "test_limit.py::test_pause_and_resume_return_only_when_they_are_durable",
    ),
    Mutation(
        "holders-use-up-new-rate",
        "After a deployment has added a rate, steps wait for it as long as the holders from before run.",
        "91603a12",
        (Edit("quorate.app.limits.client", "if self._has_rate and self._unsent_starts:", "if False:"),),
        LIMIT_TESTS + "test_limit.py::test_holder_from_before_a_new_rate_does_not_use_it_up",
    ),
    Mutation(
        "stuck-run-keeps-tickets",
        "A run that becomes stuck while a step waits for a limit is still granted permits, which stay unused.",
        "3e2a04d2",
        (
            Edit(
                DRIVER,
                "engine.parking.release(activation",
                'self.run.record.status == "stuck" or engine.parking.release(activation',
            ),
        ),
        WORKFLOW_TESTS + "test_step_limits.py::test_parked_run_that_a_signal_makes_stuck_takes_no_place",
    ),
    Mutation(
        "limit-server-is-closed-before-it-is-ready",
        "The activation of a limit fails with AttributeError if its slot moves away while it reads its runs.",
        "a8e488cd",
        (
            Edit(LIMIT_SERVER, "self._hold = self._activation.hold(self)", "pass"),
            Edit(
                LIMIT_SERVER,
                "self._removed_runs_check = environment",
                "self._hold = self._activation.hold(self); self._removed_runs_check = environment",
            ),
        ),
    ),
    Mutation(
        "step-in-acquire-blocks-test-clock",
        "The clock of a test does not advance while a step waits for a rate in acquire().",
        "f9ea979a",
        (
            Edit(
                "quorate.testing._app_workers",
                "all(run.waits_only_for(waiting) for run in engine.busy)",
                "not engine.busy",
            ),
        ),
        LIMIT_TESTS + "test_mishaps.py::test_steps_that_wait_in_acquire_let_the_clock_advance",
        needs="the manual clock of quorate.testing; a worker in production is not affected",
    ),
)

MESSAGE_BUGS = (
    Mutation(
        "signal-message-to-ended-run-fails",
        "A signal that is sent as a message to a run that has ended is retried, and then set aside as failed.",
        "9c7db4d6",
        (Edit(COMPONENT, "data, _is_message())", "data, False)"),),
        WORKFLOW_TESTS
        + "test_step_decisions.py::test_signal_for_a_run_that_is_gone_raises_and_as_a_message_is_dropped",
    ),
    Mutation(
        "dead-daemon-is-forgotten-unfenced",
        "Rows that the last commit of a dead daemon adds late are never swept.",
        "38a45445",
        (Edit("quorate.app.delivery.orphans", "await self._store.take(slot_id, touched.revision)", "pass"),),
        "tests/app/delivery/test_receipts.py::"
        "test_place_of_a_dead_daemon_is_forgotten_only_when_its_last_commit_cannot_arrive[postgres]",
        needs="a store that is fenced by take(), such as PostgreSQL, and not by the claims in the cluster",
    ),
    Mutation(
        "scan-ends-at-short-page",
        "With a store that returns short pages, messages of dead daemons are not found, and keys do not expire.",
        "ed27a8be",
        (Edit("quorate.app.state.scan", "(self.limit if self._ends_short else 1)", "self.limit"),),
        "tests/app/cleanup/test_expiry.py::test_round_goes_on_after_a_short_page_of_a_store",
        needs="a store that breaks the contract of keys()",
    ),
    Mutation(
        "takeover-bypasses-wrapped-store",
        "A new owner misses the runs, messages and reminders that only the due() of a user's wrapper of a store knows.",
        "9901f742",
        (
            Edit(
                "quorate.app.state.base_store",
                "name in _USERS_MEMBERS and",
                'name in (*_USERS_MEMBERS, "take_many", "first_due") and',
            ),
        ),
        needs="a user's store that has its own due(), and passes unknown names on to one of Quorate's stores",
    ),
)

OTHER_BUGS = (
    Mutation(
        "journal-overflows-small-head",
        "A run cannot store its steps or its end in a store that takes only small values.",
        "fb613ca2",
        (
            Edit(
                STORED,
                "        BaseStoredRun.__init__(self, state, retention, clock)",
                "        BaseStoredRun.__init__(self, state, retention, clock); self.head_bytes_max = 2048",
            ),
        ),
        WORKFLOW_TESTS + "test_answers.py::test_run_ends_in_a_store_that_takes_only_small_heads",
    ),
    Mutation(
        "erasure-is-reported-overdue",
        "Health reports overdue reminders while ended runs wait for the next batch of their erasure.",
        "4fd0be31",
        (
            Edit(
                "quorate.app.workflows.journal.retention",
                "ERASURE_DELAY_FRACTION, ERASURE_DELAY_SECONDS_MAX)",
                "ERASURE_DELAY_FRACTION, 60.0)",
            ),
        ),
    ),
    Mutation(
        "run-rounds-unlike-step",
        "A Decimal is rounded in run() with Python's default context, and in steps with that of the app.",
        "f5225562",
        (
            Edit(
                REPLAY,
                "instance.__init__()",
                "import decimal; decimal.setcontext(decimal.Context()); instance.__init__()",
            ),
        ),
        WORKFLOW_TESTS + "test_silent_replay.py::test_run_rounds_as_a_step_does",
    ),
    Mutation(
        "enum-name-gets-no-owner",
        "No run starts if the name of its workflow is a member of a (str, Enum) class.",
        "db4f3398",
        (
            Edit("quorate.app.model.definition", "str.__str__(name or cls.__name__)", "name or cls.__name__"),
            Edit(DEFINITION, "str.__str__(name) if isinstance(name, str) else name", "name"),
        ),
        "tests/app/core/test_compiled_calls.py::test_name_may_be_a_member_of_an_enum_that_is_formatted_with_its_class",
    ),
    Mutation(
        "repair-repeats-log",
        "resume() of a failed run writes lines of q.logger from its trial replays.",
        "83f9c3f3",
        (Edit(TRIAL, "self._stored_entries, seen=sys.maxsize)", "self._stored_entries)"),),
    ),
    Mutation(
        "reload-repeats-log",
        "A line of q.logger appears twice in a test that replays after each outcome.",
        "83f9c3f3",
        (Edit(DRIVER, "entries, seen=seen)", "entries)"),),
        needs="run_app(replay=True); a worker in production is not affected",
    ),
    Mutation(
        "check-writes-log",
        "The check of a deployment writes the lines of q.logger that lie behind a run's last outcome.",
        "d5ada1c4",
        (Edit("quorate.app.workflows.operations.checking", "journal.entries, seen=sys.maxsize)", "journal.entries)"),),
    ),
    Mutation(
        "log-of-step-lacks-run-id",
        "The lines of q.logger in a step lose the run's id after a check or a move has freed a replay of that run.",
        "67004328",
        (
            Edit(
                REPLAY,
                "program, instance = self.program, self.instance",
                "program, instance = self.program, self.instance; import weakref; "
                'vars(program).setdefault("replays", weakref.WeakValueDictionary())[self._record.incarnation] = self',
            ),
            Edit(
                "quorate.app.workflows.logs",
                "context.run_id",
                'getattr(context.program.replays.get(context.step[0]), "id", "")',
            ),
        ),
        needs="the text of log records",
    ),
    Mutation(
        "error-is-recognized-by-name",
        "The reason of a stuck run is wrong if the name or the text of its error resembles one of asyncio.",
        "f5225562",
        (
            Edit(
                "quorate.app.workflows.replay.bugs",
                "while members := members_of(error):",
                'while members := "ExceptionGroup" in type(error).__name__ and error.exceptions:',
            ),
            Edit(
                "quorate.app.workflows.replay.bugs",
                "type(error) is RuntimeError and _is_from_asyncio(error)",
                'isinstance(error, RuntimeError) and "different" in reason and "loop" in reason',
            ),
        ),
        WORKFLOW_TESTS + "test_silent_replay.py::test_error_is_recognized_by_its_class",
        needs="the text of a stuck run's reason",
    ),
    Mutation(
        "canceled-stop-leaks-keys",
        "The active keys of a worker whose stop is canceled are never freed.",
        "fb613ca2",
        (Edit("quorate.app.runtime.host", "set_collected(activation, True)", "pass"),),
        "tests/app/runtime/test_collector.py::test_collector_sees_the_keys_of_a_worker_whose_stop_was_canceled",
        needs="the garbage collector's view of the process",
    ),
)

OLD_BUGS = (
    *CANCEL_BUGS,
    *TIMING_BUGS,
    *DEPLOYMENT_BUGS,
    *SLOT_MOVE_BUGS,
    *RESUME_BUGS,
    *OUTPUT_BUGS,
    *RUN_REQUEST_BUGS,
    *LIMIT_BUGS,
    *MESSAGE_BUGS,
    *OTHER_BUGS,
    *PLANTED_BUGS,
)
"""The whole catalog: the fixed bugs above, and the invented ones of ``planted_bugs.py``."""
