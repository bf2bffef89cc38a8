"""An item of stored work, the kinds of such work, and the verdicts on an attempt. Pure.

::

    stored ◀─▶ scheduled ◀─▶ queued ──▶ starting ──▶ running ──▶ verdict
       ▲           ▲           ▲                                    │
       └───────────┴───────────┴────────────────────────────────────┘

* stored: only its row exists. The store is authoritative, so a worker may forget any item that does not run.
* scheduled: it is due soon, and waits in the timers of ``scheduler.py``.
* queued: it is due, and waits in ``fair_queue.py`` for its receiver or for a budget.
* starting: ``dispatcher.py`` has given it a task, and it counts against its budget.
* running: it has run for so long that another item may start.
* held: an operator is changing its rows. An item gets there in place of the first three states, and is queued next.

An attempt reads the row first, so an outdated item does no harm.
"""

from __future__ import annotations

import abc
import math
from collections.abc import Hashable
from typing import Final, Literal, NamedTuple, TypeAlias, final

from quorate.app.core.records.slots import Claim, SlotId
from quorate.app.delivery.fair_queue import QueuePolicy, ReceiverQueue
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.store import Address, Entry, Kind
from quorate.errors import QuorateError

__all__ = [
    "ROUTING", "Absent", "Done", "EntryKind", "Failed", "ItemId", "Later", "Prevented", "Queue", "QueueId", "Routed",
    "Verdict", "WorkItem", "WorkKind",
]  # fmt: skip

EntryKind: TypeAlias = Kind | Literal["ended runs"]
type ItemId = tuple[OwnedSlot, bytes, EntryKind, bytes]
"""The slot, the key, and the kind and the name of the entry."""
QueueId: TypeAlias = tuple[QueuePolicy, str, Hashable]
"""A policy, the component whose budget is used, and the receiver."""
Queue: TypeAlias = "ReceiverQueue[WorkItem]"

ROUTING: Final = QueuePolicy(16, 16, is_routing=True)
"""The policy for the items whose receiver is not known yet, or has no worker."""


@final
class WorkItem:
    """A reminder, a sweep, all messages of one pair, or all ended runs of a slot."""

    __slots__ = (
        "due", "entry_kind", "failures", "is_due_again", "is_held", "is_urgent", "key", "kind", "name", "owned",
        "queue", "receiver", "state",
    )  # fmt: skip

    queue: Queue
    """In which it is queued, or from which it has started."""

    def __init__(self, id: ItemId, kind: WorkKind) -> None:
        self.owned, self.key, self.entry_kind, self.name = id
        self.kind = kind
        self.state: Literal["stored", "scheduled", "queued", "starting", "running", "held"] = "stored"
        self.due = math.inf
        """For when it is scheduled, now or as soon as it leaves the dispatcher."""
        self.is_due_again = False
        """Whether more of it was stored during its attempt."""
        self.failures = 0
        self.receiver: Address | None = None
        """The receiver at its last failure."""
        self.is_held = self.is_urgent = False
        """Whether an operator holds it or waits for that, and whether one has just released it."""

    @property
    def source(self) -> tuple[OwnedSlot, WorkKind]:
        """The rows from which it can be read again."""
        return self.owned, self.kind

    @property
    def is_pausing(self) -> bool:
        """Whether it has failed, and waits for its next attempt."""
        return self.failures > 0 and self.due < math.inf


class WorkKind(abc.ABC):
    """How the entries of some kinds are queued and attempted. :meth:`Scheduler.register` adds one to a worker."""

    entry_kinds: tuple[EntryKind, ...]
    name_bytes: int | None = None
    """Entries whose names share this many bytes are one item."""
    is_replaced = False
    """Whether a write of an entry replaces its item, with the due time and the failures."""

    def receiver_of(self, entry: Entry) -> Address | None:
        """Return the receiver of an entry, if that is another key."""
        return None

    def count_ahead(self, queue: Queue) -> int:
        """Return how many items wait with this queue for the store alone. Reading pauses while they are many."""
        return 0

    @abc.abstractmethod
    def choose_queue(self, item: WorkItem, receiver: Address | None, has_failed: bool) -> QueueId:
        """Return the queue in which a due item waits."""

    @abc.abstractmethod
    async def attempt(self, item: WorkItem) -> Verdict:
        """Read an item from the store, and do it. An exception counts as :class:`Prevented`."""

    @abc.abstractmethod
    def label(self, name: bytes, receiver: Hashable) -> str:
        """Return the action of an item in ``quorate app status``."""


class Done(NamedTuple):
    """The work has taken effect, or there was none. More of it may be due now, or at a later time."""

    has_more: bool = False
    due: float | None = None


class Later(NamedTuple):
    """The work is not due yet."""

    due: float


class Routed(NamedTuple):
    """The receiver of a pair is known now."""

    receiver: Address
    has_failed: bool


class Absent(NamedTuple):
    """No worker can take a message until the placement of its slot changes."""

    slot_id: SlotId
    method: str
    reason: str


class Failed(NamedTuple):
    """The attempt has failed, and counts toward the retry limit."""

    error: str
    failures: int
    retry_at: float


class Prevented(NamedTuple):
    """The attempt does not count. With ``owner``, the cause is in the receiver, so its other messages wait too."""

    error: QuorateError
    owner: Claim | None = None


Verdict: TypeAlias = Done | Later | Routed | Absent | Failed | Prevented
