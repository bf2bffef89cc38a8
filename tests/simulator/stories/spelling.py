"""Rejects a test case with a misspelled option, action or other name. It could otherwise pass and test nothing."""

import inspect

from simulator.machines.app_database import COMMIT_FATES
from simulator.playing.callers import Caller
from simulator.playing.faults import FATES, Faults
from simulator.stories import attempt_requests
from simulator.stories.accounts import declare_accounts
from simulator.subjects import schedules

_STEP_OPTIONS = (
    "attempts timeout concurrency on_exhausted keep_late is_plain is_picky limit transaction "  # of its decorator
    "seconds plan is_selective is_stubborn emits emits_late acquires calls starts padding takes_order "  # of its body
    "asks"
)
OPTIONS = {
    "workflow": (
        "slots retention failed_retention min_retention limit is_decorated has_enum_name sets_tenant cancels_itself"
    ),
    "task": "retention failed_retention min_retention queue",
    "step": _STEP_OPTIONS,
    "undo": f"how account child is_shared {_STEP_OPTIONS}",
    "call": "account seconds plan takes_order",
    "read": "account",
    "child": "how child is_shared is_unnamed name timeout group priority after deadline",
    "sleep": "seconds is_timer",
    "signal": "name timeout",
    "bug": "until",
    "restart": "rounds",
    "repeat": "count",
    "patch": "since is_behind_flag",
    "try": "catches raises",
    "timeout": "seconds",
    "wait_for": "seconds",
    "gather": "return_exceptions reraises",
    "map": "count window return_exceptions reraises",
    **dict.fromkeys(
        ("emit", "log", "now", "leave", "decline", "rounds", "finally", "locked", "group", "race", "background"), ""
    ),
}
"""For each kind of ``story.Node``, its allowed options, separated by spaces."""
PLAN_WORDS = (
    "succeed", "fail", "decline", "give up", "retry later", "pause the pool", "linger", "crash",
    "return a huge result", "decline with a huge error", "decline with half an emoji",
)  # fmt: skip
"""What an attempt at a step can do. A step's ``plan`` has one word per attempt; attempts beyond its end succeed."""
WRITE_CUES = ("commit", "row", "claim")
"""A process sends the commit of a key or of tasks, rows of ``enqueue``, or a claim. ``Faults.spoil`` can hit these."""
CUES = (
    *WRITE_CUES, "landed", "read", "attempt", "attempt ends", "call", "returns", "erased", "absent", "given away",
    "sql begin", "marked", "sql commit", "sql committed", "no rows",
    "queued", "running", "stuck", "completed", "failed", "canceled", "delayed", "waiting", "executing", "retrying",
)  # fmt: skip
"""The moments for which an event can wait with its option ``cue``.

"commit": a worker sends a commit. "landed": the store has applied a commit. "read": a worker reads a key from the
"database" store. "attempt" and "attempt ends": a step's code begins or ends. "call": ``Account.store()`` begins.
"returns": ``run()`` ends. "erased": a run is erased. "sql begin", "sql commit" and "sql committed": a step's
transaction begins, sends its commit, or has committed. "marked": Quorate inserts a step's row into its table
quorate_marks. "absent" and "given away": a worker has lost its session, or also its attempts. "no rows": a read finds
that no task waits. The remaining names are statuses or the stages of a task, and mean that a run is stored with one.
"""
LIMIT_OPTIONS = ("concurrency", "per_group", "rate", "since", "until", "rate_since")
"""The options of a limit in a story.

``since``, ``until`` and ``rate_since`` are the program versions that add the limit, remove it, and add its rate.
"""
QUEUE_OPTIONS = ("concurrency", "threads", "has_bystander")
"""With ``threads``, the queues' tasks share that many places in each worker, as plain functions do.

With ``has_bystander``, the second worker executes only the queue ``default``.
"""
TIMING_OPTIONS = ("cue", "of", "skip", "delay")
"""The options that say when an ``Event`` happens. They are not passed to its action."""


def check(story):
    """Raise ValueError for the first unknown option, action or other name in ``story``."""
    _require_known("store", [story.store], ("cluster", "database"))
    _require_known("bound of a limit", [*(story.pool or ()), *(story.gate or ())], LIMIT_OPTIONS)
    _require_known("option of the queues", story.queues or (), QUEUE_OPTIONS)
    _require_known("option of the accounts", story.accounts or (), inspect.getfullargspec(declare_accounts).kwonlyargs)
    for node in story.nodes():
        _require_known("kind of node", [node.kind], OPTIONS)
        _require_known(f"option of a {node.kind}", node.options, OPTIONS[node.kind].split())
        _require_known("word of a plan", node.options.get("plan", ()), PLAN_WORDS)
        _require_known("request of an attempt", node.options.get("asks", ()), attempt_requests.KINDS)
    for event in story.events:
        _check_event(story, event)


def _check_event(story, event):
    actions = {
        name: method for cls in (Caller, Faults) for name, method in vars(cls).items() if not name.startswith("_")
    }
    _require_known("action", [event.action], actions)
    options, keywords = event.options, inspect.getfullargspec(actions[event.action]).args[1:]
    if event.action == "schedule":
        keywords = inspect.getfullargspec(schedules.request).args[1:]
        _require_known("method of schedules", [options.get("how", "set")], schedules.ACTIONS)
    _require_known(
        f"option of {event.action}", options, [*keywords, *TIMING_OPTIONS, *["via"] * hasattr(Caller, event.action)]
    )
    if "cue" in options:
        _require_known("cue", [options["cue"]], CUES)
    if event.action == "spoil":
        _require_known("cue of spoil", [options.get("cue")], WRITE_CUES)
        _require_known("fate", [options.get("fate", "unanswered")], FATES)
    if event.action == "spoil_commit":
        _require_known("fate", [options.get("fate", "unanswered")], COMMIT_FATES)
    if "run" in options and event.action != "erase":
        _require_known(
            "beginning of a run's name",
            ["".join(options["run"].partition("/")[:2])],
            [f"{name}/" for name in story.workflows],
        )


def _require_known(description, names, known_names):
    for name in names:
        if name not in known_names:
            raise ValueError(f"unknown {description}: {name!r}; use one of: {', '.join(known_names) or 'none'}")
