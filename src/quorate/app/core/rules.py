"""The rules that depend on an app's format. Only this file knows the numbers of the formats.

Workers upgrade one at a time, so a behavior that an older release would misread begins with a new format. Code names
the rule that it needs, and the format that has to allow it::

    if rules.CHILD_REPAIRS.holds_in(formats.format):

The choice of that format matters:

- ``Worker.format`` says what one worker understands.
- ``Table.format`` says what may be stored already, because a declaration has the marker of that format.
- ``Table.finalized_format``, which ``Formats.format`` caches, says what may be written now.
- ``RunRecord.format`` says how a run was executed from its start, and so how it has to be replayed.

``placement/formats.py`` enables formats. Never change a released number: stored data and older workers rely on it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

RELEASES: Final = {1: "0.1", 2: "0.2", 3: "0.3", 4: "0.4", 5: "0.5", 6: "0.6", 7: "0.7"}
"""The first release with each format."""
OLDEST_FORMAT: Final = min(RELEASES)
NEWEST_FORMAT: Final = max(RELEASES)
"""An app that an earlier release has finalized gets this format only when it is finalized again."""
ARCHIVE_VERSIONS: Final = {2: 1, 3: 2, 4: 3, 5: 4, 6: 5, 7: 6}
"""The version of an exported file for each format. A release refuses a version that it does not know."""
FINALIZE: Final = {4: "live/finalize", 5: "live/finalize-5", 6: "live/finalize-6", 7: "live/finalize-7"}
"""For each format, the row that asks to finalize the app for it, that is, to shut out workers of lower formats.

Each format has a row of its own, because commands of earlier releases overwrite the rows that they know.
"""


def rollback_release(format: int) -> str | None:
    """Return the earlier release to which an app of this format can roll back, or None."""
    return None if format == NEWEST_FORMAT else RELEASES[max(format, FINALIZING.first_format - 1)]


@final
class Rule:
    """A behavior that begins with ``first_format``, and holds in all later formats."""

    __slots__ = ("first_format", "holds_in")

    def __init__(self, first_format: int) -> None:
        self.first_format: Final = first_format
        self.holds_in: Final[Callable[[int], bool]] = first_format.__le__
        """Return whether the rule holds in a format. Every run asks several times, so this avoids a Python call."""


# Quorate 0.2. The first use of a feature enables this format, or the next one.

MARKED_DECLARATIONS: Final = Rule(2)
"""A stored declaration can have a marker that keeps older workers out."""
OPERATOR_REQUESTS: Final = Rule(2)
"""A worker answers the requests in ``admin/requests.py``."""
MESSAGES: Final = Rule(2)
"""Keys send and receive durable messages."""
IDEMPOTENCY_KEYS: Final = Rule(2)
"""A call can have an ``idempotency_key=``."""
SPILLED_RESULTS: Final = Rule(2)
"""Kept results that do not fit into a key's head are stored as entries."""
MAPS: Final = Rule(2)
"""A key can have maps."""
EXTERNAL_STORES: Final = Rule(2)
"""An app can keep its state outside the cluster, with ``store=``."""
NAMED_JOBS: Final = Rule(2)
"""A worker's offer lists its jobs."""
PAUSED_JOBS: Final = Rule(2)
"""A job can be paused."""

# Quorate 0.3

ERASING: Final = Rule(3)
"""A key can be erased or expire. For that, its head has the time of a write and the series of its messages."""
RELEASED_RECEIPTS: Final = Rule(3)
"""A message can name its sender, so that its receipt is deleted after use."""
INDEXES: Final = Rule(3)
"""A component can have indexes."""
KEY_LISTING: Final = Rule(3)
"""A worker answers ``app.keys()``."""
WORKFLOWS: Final = Rule(3)
"""Runs of workflows can be stored."""
LIMIT_RECORDS: Final = Rule(3)
"""A limit can store its state."""

# Quorate 0.4. An app gets this format, or a later one, only when it is finalized for it.

FINALIZING: Final = Rule(4)
"""The app is closed to older workers. Limits, schedules, outputs, start options and repairs require that."""
SHORT_JOURNALS: Final = Rule(4)
"""A new run has a journal of version 2, which stays in the key's head while it is short."""
BATCHED_WAITS: Final = Rule(4)
"""The outcomes of several waits can share a commit."""
CANCEL_REACHES_TASKS: Final = Rule(4)
"""The cancel of a run also cancels the asyncio tasks that ``run()`` has created."""
CANCEL_DESPITE_BUG: Final = Rule(4)
"""A run that a bug has stopped can still receive its cancel."""
CANCEL_BEFORE_RESULT: Final = Rule(4)
"""A run does not complete while its cancel is pending."""
SCOPED_SIGNAL_KEYS: Final = Rule(4)
"""Different signals can share an idempotency key."""
SIGNAL_PARSING: Final = Rule(4)
"""A worker converts an operator's text to the type of a signal."""
ATTEMPTS_OUTLAST_MOVES: Final = Rule(4)
"""A run's new owner collects the result of an attempt from the former owner."""

# Quorate 0.5

TRANSACTIONAL_STEPS: Final = Rule(5)
"""A step can have ``transaction=``. An older worker would repeat such a step after its commit."""
OPTIONAL_RECEIPTS: Final = Rule(5)
"""A message needs no receipt if its method tolerates duplicates."""
AWAITED_CLEAN_UP: Final = Rule(5)
"""A run that begins under this rule waits at its end for its asyncio tasks to clean up."""
STABLE_RUN_IDENTITY: Final = Rule(5)
"""A run keeps its identity across ``restart()``, so its answers can name it."""
OUTCOMES_OUTLAST_RESTART: Final = Rule(5)
"""A run keeps the outcomes of its children across ``restart()``."""
CHILD_REPAIRS: Final = Rule(5)
"""``resume()`` can repair a run that a child has failed, and asks its children for their outcomes again."""
CHILD_RENEWALS: Final = Rule(5)
"""A child records the start that created it, so that a resumed parent can start it again."""
KEPT_DISPLACED_STEPS: Final = Rule(5)
"""A repair keeps the outcomes of valid steps that it displaces, instead of running those steps again."""
RESUME_WITH_DEADLINE: Final = Rule(5)
"""``resume()`` can set a new deadline."""
LEAVE_LIMIT: Final = Rule(5)
"""``leave_limit()`` gives the run's permit back."""
RESTART_QUEUES_AGAIN: Final = Rule(5)
"""A run that has left its limit queues for it again after ``restart()``."""
CANCEL_SKIPS_QUEUE: Final = Rule(5)
"""A canceled run that has begun earlier cleans up without waiting for its limit."""

# Quorate 0.6

QUEUES: Final = Rule(6)
"""Tasks wait in a backlog, from which queues dispatch them."""
STANDBY_TASK_OWNERS: Final = Rule(6)
"""A worker that lacks the labels of a task can own its slots as a last resort."""
FORMAT_IN_RUN: Final = Rule(6)
"""A run stores the format in which it began, as ``RunRecord.format``."""
FIRST_ATTEMPT_IN_RUN: Final = Rule(6)
"""The record of a task of Django says which worker got it first."""
FIRST_PARENT_IN_RUN: Final = Rule(6)
"""The first parent that waits for a run is stored in the run's record, and not in a row."""
RESULT_ASKS_AGAIN: Final = Rule(6)
"""A repeated ``result()`` asks the other run again, unless this run has started it."""
CANCEL_AWAITS_SQL: Final = Rule(6)
"""Every cancel of an asyncio task waits for the task's transactional step."""
STARTS_KEEP_NO_RESULT: Final = Rule(6)
"""The call that creates a child keeps no result, because the child's record reveals a duplicate."""
FINAL_OUTCOMES: Final = Rule(6)
"""A child's result is final, so its parent keeps no receipt for it."""
BATCHED_FORGET: Final = Rule(6)
"""One ``Forget`` request can name several attempts."""

# Quorate 0.7

ATTEMPTS_OUTLAST_SESSIONS: Final = Rule(7)
"""An attempt belongs to its worker's process, and continues if the session ends."""
OPEN_ENTRY_IN_HEAD: Final = Rule(7)
"""The entry of a step that has no outcome yet can stay in the key's head."""
DIRECT_STARTS: Final = Rule(7)
"""A relay starts the run for a row without storing a message first, and the run records that row."""
RELAY_DEPUTIES: Final = Rule(7)
"""A deputy starts the runs for the rows of a relay whose worker has stalled."""
LARGE_HAND_OVERS: Final = Rule(7)
"""A hand-over of slots need not fit into one transaction."""
PORTLESS_WORKERS: Final = Rule(7)
"""A worker can run without a port."""
