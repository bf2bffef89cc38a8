"""Decides for one worker which slots to claim, which to hand over, and when to write a plan.

Pure: the input is the table and the time, and the output are decisions that membership.py carries out.
The simulation in the tests carries out the same decisions over a real store.

* A plan says which worker should own which slot. Every worker computes the same next plan from the stored plan and the
  current workers, so any of them may write it. The oldest worker does so first, and the others only if it does not.
  The others compute it before their turn only if they need it to find the new owners of abandoned slots.
* A claim says which worker owns a slot. A slot is claimed only while it has no owner, and only its owner releases it.
"""

from __future__ import annotations

import functools
import itertools
import math
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from quorate.app.common.batches import in_batches
from quorate.app.core.records.slots import Declaration, Slot, SlotId
from quorate.app.placement.jobs import place_jobs, without_outdated
from quorate.app.placement.table import PLANS, Candidates, Table, Worker
from quorate.client.capabilities import QUORATE, Capabilities
from quorate.recipes.claims import guarded_rows_max
from quorate.ring import Rendezvous, SlotMap
from quorate.ring._member import stored_member

__all__ = ["CLAIMS_MAX", "Decisions", "Placer", "PlanWrite", "encode_plans", "has_successor", "next_plan"]

CLAIMS_MAX: Final = 128
"""Highest number of slots in one claiming transaction."""
TRANSACTIONS_MAX: Final = 8
"""A worker claims or hands over about as many slots at a time as fit into this many transactions. More would only wait
for the store until they time out, and would delay the worker's other requests."""
SERIAL_TRANSACTIONS_MAX: Final = 2
"""The same for other services, in which a session commits one transaction at a time."""
HAND_OVER_MAX: Final = {"zookeeper": 128, "consul": 126}
"""The maximum number of slots in a hand-over, on services where it takes several transactions; see claims.py."""
RELEASES_MAX: Final = 16
RELEASED_SHARE: Final = 1 / 16
"""Highest number of slots that a worker hands over at a time: RELEASES_MAX, or if that is more, this share of the
slots that it had when they began to move. The worker serves the other slots meanwhile, and keeps them if nobody claims
the released ones."""
JOIN_PAUSE_SECONDS: Final = 0.1
"""Pause between the join of a worker and the new plan, because several workers often start together."""
BUSY_SECONDS: Final = 0.2
"""How often a worker checks whether the jobs in a slot that has to move have ended."""
RANK_PAUSE_SECONDS: Final = 0.3
"""The oldest worker writes the plan. If it has not done so after this time, the second oldest writes it, and so on."""

_PLANNED_KINDS: Final = ("sharded", "singleton")

type _Share = tuple[str, float, str | None]
"""The name, weight and zone of a ring member."""


@dataclass(frozen=True, slots=True)
class PlanWrite:
    """A plan to store if the stored plan still has this revision (0: there is none)."""

    component: str
    plan: SlotMap
    expected_revision: int


@dataclass(slots=True)
class Decisions:
    """The actions to take now, and when to decide again unless the table changes first."""

    plans: list[PlanWrite] = field(default_factory=list)
    claims: list[list[SlotId]] = field(default_factory=list)
    releases: list[SlotId] = field(default_factory=list)
    wake_at: float | None = None

    def wake(self, at: float) -> None:
        """Decide again at this time at the latest."""
        self.wake_at = at if self.wake_at is None else min(self.wake_at, at)


class _Outlook:
    """What a stored plan means for the current candidates. Valid for one value of ``Table.worker_changes``.

    With ``is_generic``, the next plan does not depend on the component, so components with the same plan share this.
    """

    def __init__(self, component: str, slots: int, table: Table, candidates: Candidates, *, is_generic: bool) -> None:
        self.stored = stored = table.plans.get(component)
        self._compute_plan = functools.partial(next_plan, component, slots, stored, candidates.workers, table.cordons)
        names, counts = candidates.ranks.keys(), {} if stored is None else stored.counts()
        gone = counts.keys() - names
        self.is_growing: Final = stored is not None and not gone
        """Whether all workers of the stored plan are still there."""
        is_usable = stored is not None and stored.slots == slots and bool(counts)
        self.is_staffed: Final = is_usable and not any(map(counts.get, gone))
        """Whether the stored plan gives each slot to a candidate."""
        has_other_members = is_generic and not table.cordons and bool(names) and names != counts.keys()
        self.is_outdated: Final = has_other_members or self.plan is not stored

    @cached_property
    def plan(self) -> SlotMap | None:
        """The next plan."""
        return self._compute_plan()


@dataclass(slots=True)
class Targets:
    """The slots that workers should own by the stored plan and the current workers. Valid for that plan and one
    value of ``Table.worker_changes``.

    ``mine`` are the slots that this worker should own. ``others`` are those that it has and other workers should own,
    with the names of these workers.
    """

    changes: int
    stored: SlotMap | None
    outlook: _Outlook
    rank: int | None
    """How many older workers may write the plan, or None if this worker may not."""
    mine: set[Slot]
    others: dict[SlotId, str]
    all_owned_at: int | None = None
    """This worker's ``Table.claims_made`` when no slot of ``mine`` was missing. None while one is."""


@dataclass(slots=True)
class _OutdatedPlan:
    """When this worker found that the plan of a revision needs replacing, and when it may try that again."""

    revision: int
    since: float
    retry_at: float


def encode_plans(writes: list[PlanWrite]) -> list[tuple[str, bytes, int]]:
    """Return the key, the value and the expected revision of each write. A shared plan is encoded once."""
    plans = {id(write.plan): write.plan for write in writes}
    values = {key: plan.to_bytes() for key, plan in plans.items()}
    return [(PLANS + write.component, values[id(write.plan)], write.expected_revision) for write in writes]


def next_plan(
    component: str, slots: int, stored: SlotMap | None, candidates: list[Worker], cordons: Container[str] = ()
) -> SlotMap | None:
    """Return the plan for these workers that moves the fewest slots, or ``stored`` itself if it still fits.

    Workers on nodes in ``cordons`` keep their slots and get no more.
    """
    if slots == 1:
        if stored is not None and stored.owner(0) in [worker.name for worker in candidates]:
            return stored
        candidates = [worker for worker in candidates if worker.node not in cordons]
        if not candidates:
            return stored
        # Each singleton has its own order of preference, so that they do not all run in one worker.
        members = Rendezvous([stored_member(worker.name, worker.weight) for worker in candidates])
        return SlotMap([stored_member(members[component])], slots=1)
    versions = {id(worker.offers): worker.offers for worker in candidates}.values()
    has_jobs = any(offers[component].jobs for offers in versions if component in offers)
    if has_jobs:
        candidates = without_outdated(component, candidates, cordons)
    shares = tuple(sorted(_shares(slots, stored, candidates, cordons)))
    if not shares:
        return stored
    plan = _rebalance(slots, stored, 0 if stored is None else stored.epoch, shares) or stored
    assert plan is not None, "only a stored plan can still fit"
    return place_jobs(component, plan, candidates) if has_jobs else plan


@functools.lru_cache(maxsize=16)
def _rebalance(slots: int, stored: SlotMap | None, epoch: int, shares: tuple[_Share, ...]) -> SlotMap | None:
    """Return the plan for these members, or None if ``stored`` still fits.

    Cached, because most components have the same plan and workers. ``epoch`` is a part of the cache key: plans that
    differ only in their epoch are equal.
    """
    members = [stored_member(*share) for share in shares]
    if stored is None or stored.slots != slots:
        return SlotMap(members, slots=slots)
    return None if list(stored.members) == members else stored.plan(members).after


def _shares(slots: int, stored: SlotMap | None, candidates: list[Worker], cordons: Container[str]) -> list[_Share]:
    """Return the workers as ring members. The weight of a cordoned worker is such that it keeps exactly its slots."""
    cordoned = [worker for worker in candidates if worker.node in cordons]
    others = [worker for worker in candidates if worker.node not in cordons]
    held = {} if stored is None or not cordoned else stored.counts()
    shares = [(worker.name, float(held[worker.name]), worker.zone) for worker in cordoned if held.get(worker.name)]
    kept = sum(count for _, count, _ in shares)
    scale = (slots - kept) / sum(worker.weight for worker in others) if kept and others else 1.0
    return shares + [(worker.name, worker.weight * scale, worker.zone) for worker in others if scale]


def _planned_slots(stored: SlotMap, plan: SlotMap, candidates: Container[str | None], name: str) -> list[int]:
    """Return the slots that a worker should own. Where the stored plan names no candidate, the next one applies."""
    slots = stored.slots_of(name) if name in candidates and name in stored.names else []
    if name in plan.names:
        slots += [slot for slot in plan.slots_of(name) if stored.owner(slot) not in candidates]
    return [slot for slot in slots if slot < plan.slots]


def has_successor(
    declarations: Mapping[str, Declaration], table: Table, worker: Worker, component: str, since: int
) -> bool:
    """Return whether another worker will take over a component's slots when this one leaves. Workers that have been
    full at or after the revision ``since`` will not."""
    kind = declarations[component].kind
    if kind == "daemon per worker":
        return False
    others = [
        candidate
        for candidate in table.candidates(component)
        if candidate.name != worker.name and candidate.full < since
    ]
    if kind == "daemon per node":
        return any(candidate.node == worker.node for candidate in others)
    return any(candidate.node not in table.cordons for candidate in others)


class Placer:
    """Makes the decisions of the worker ``name``.

    ``held`` contains the slots that the worker owns. The caller adds slots to ``claiming`` and ``releasing`` while it
    carries out a decision, and removes them afterwards. ``is_busy`` says whether a job runs in a slot: the slot then
    stays until the job has ended. ``orphans`` are the slots of daemons that are gone, with whether this worker should
    own them; the placer removes those that it has given up. Until ``paused_until``, the components for which
    ``is_pausable`` is true get no new owners, so their slots are neither claimed nor handed over.

    A decision follows each transaction of any worker, so it visits only the components that have changed or that have
    work left. It visits all of them only after a change of the workers.
    """

    def __init__(
        self,
        name: str,
        declarations: Mapping[str, Declaration],
        held: Collection[SlotId],
        is_busy: Callable[[SlotId], bool] = lambda slot_id: False,
        orphans: dict[SlotId, bool] | None = None,
        service: Capabilities = QUORATE,
        is_pausable: Callable[[str], bool] = lambda component: True,
    ) -> None:
        self.batch_size = min(max(service.transaction_operations, guarded_rows_max(service)), CLAIMS_MAX)
        """The maximum number of slots that one transaction claims."""
        transactions = TRANSACTIONS_MAX if service.service == QUORATE.service else SERIAL_TRANSACTIONS_MAX
        self._claims_at_once = transactions * self.batch_size
        self._transactions = transactions
        self._service = service
        self._orphans = {} if orphans is None else orphans
        self.name: Final = name
        self.declarations: Final = declarations
        self.held: Final = held
        self._is_busy = is_busy
        self._is_pausable = is_pausable
        self.paused_until = -math.inf
        """When the pause after a failover ends. The caller keeps this up to date; see failover_pause.py."""
        self.claiming: set[SlotId] = set()
        self.releasing: set[SlotId] = set()
        self.is_writing_plans = False
        """The caller sets this while it writes the plans of a decision."""
        self._cached_targets: dict[str, Targets] = {}
        self._outlooks = weakref.WeakValueDictionary[object, _Outlook]()
        """The outlooks that the targets share."""
        self._worker_changes = self._component_changes = -1
        """The counters of the table when this placer last looked at it."""
        self._daemons: list[str] = []
        self._outdated: dict[str, _OutdatedPlan | None] = {}
        """The components that need a new plan. The value is None until a decision has seen that."""
        self._last_plan_at = -math.inf
        """When this worker last saw a new plan of any component."""
        self._has_new_plan = False
        self._unclaimed: dict[str, None] = {}
        """The components in which this worker may have slots to claim."""
        self._moves: dict[str, dict[str, deque[SlotId]]] = {}
        """The ``others`` of all targets that are still to be handed over, by next owner and component."""
        self._held_before_moves = 0

    def decide(self, table: Table, now: float) -> Decisions:
        """Return the decisions for all components that this worker hosts."""
        decisions = Decisions()
        me = table.workers.get(self.name)
        if me is None:
            return decisions
        for _ in self.prepare(table):
            pass
        self._write_plans(table, now, decisions)
        if now < self.paused_until:
            decisions.wake(self.paused_until)
        free: list[SlotId] = []
        for component in self._daemons:
            if not self._is_paused(component, now):
                free += self._place_daemon(component, self.declarations[component], table, me, decisions)
        free += self._free_slots(table, now)
        self._held_before_moves = max(self._held_before_moves, len(self.held))
        share = min(int(self._held_before_moves * RELEASED_SHARE), self._concurrent_releases_max())
        room = max(RELEASES_MAX, share) - len(self.releasing)
        movable = self._movable(table, room, decisions, now)
        decisions.releases += itertools.islice(movable, max(room - len(decisions.releases), 0))
        free += [slot_id for slot_id in self._adopt(table, decisions) if not self._is_paused(slot_id[0], now)]
        decisions.claims = in_batches(free, self.batch_size)
        del decisions.releases[max(room, 0) :]
        if not (decisions.releases or self.releasing):
            self._held_before_moves = 0
        return decisions

    def hand_over_size(self) -> int:
        """Return the maximum number of slots in a hand-over."""
        return HAND_OVER_MAX.get(self._service.service) or guarded_rows_max(self._service)

    def _concurrent_releases_max(self) -> int:
        return max(self._transactions * guarded_rows_max(self._service), self.hand_over_size())

    def prepare(self, table: Table) -> Iterator[None]:
        """Bring the targets up to date with the table, and yield after each component.

        Planning 1,024 slots can take a millisecond, and other tasks can run between the parts.
        """
        while changed := self._take_changes(table):
            for component in changed:
                self._unclaimed[component] = None
                if self._valid_targets(component, table) is None:
                    self._targets(component, self.declarations[component], table)
                    yield

    def _take_changes(self, table: Table) -> list[str]:
        """Return the sharded components and singletons that are affected by changes since the last call."""
        if self._worker_changes == table.worker_changes:
            changed = [name for name in table.changed_since(self._component_changes) if name in self._cached_targets]
        else:
            kinds = {name: declaration.kind for name, declaration in self.declarations.items()}
            changed = [name for name, kind in kinds.items() if kind in _PLANNED_KINDS]
            self._daemons = [name for name, kind in kinds.items() if kind.startswith("daemon")]
        self._worker_changes, self._component_changes = table.worker_changes, table.component_changes
        return changed

    def is_expected(self, slot_id: SlotId, table: Table) -> bool:
        """Return whether this worker should own a sharded slot, and does not own or claim it yet."""
        component = slot_id[0]
        declaration = self.declarations.get(component)
        if declaration is None or declaration.kind not in _PLANNED_KINDS or not self._is_idle(slot_id):
            return False
        return slot_id[1] in self._targets(component, declaration, table).mine

    def next_owner(self, slot_id: SlotId) -> str:
        """Return the worker that should own a sharded slot of this worker, or "" if it is not known."""
        targets = self._cached_targets.get(slot_id[0])
        return "" if targets is None else targets.others.get(slot_id, "")

    def _is_paused(self, component: str, now: float) -> bool:
        return now < self.paused_until and self._is_pausable(component)

    def _free_slots(self, table: Table, now: float) -> list[SlotId]:
        """Return the slots to claim now: those of as many components as the claims in flight leave room for."""
        free: list[SlotId] = []
        complete: list[str] = []
        room, claims_made = self._claims_at_once - len(self.claiming), table.claims_made[self.name]
        for component in self._unclaimed:
            if len(free) >= room:
                break
            if self._is_paused(component, now):
                continue
            targets = self._cached_targets[component]
            if targets.all_owned_at != claims_made or not targets.mine.isdisjoint(table.vacated.get(component, ())):
                missing = self._missing(component, targets, table)
                targets.all_owned_at = None if missing else claims_made
                free += filter(self._is_idle, missing)
            if targets.all_owned_at is not None:
                complete.append(component)
        for component in complete:
            del self._unclaimed[component]
        return sorted(free)

    def _missing(self, component: str, targets: Targets, table: Table) -> list[SlotId]:
        """Return the planned slots with no claim, or with one of this worker whose outcome was never learned."""
        claims = table.claims.get(component, {})
        return sorted([
            (component, slot)
            for slot in targets.mine
            if (claim := claims.get(slot)) is None or (claim.worker == self.name and (component, slot) not in self.held)
        ])  # fmt: skip

    def _movable(self, table: Table, room: int, decisions: Decisions, now: float) -> Iterator[SlotId]:
        """Yield the slots that can be handed over now, until ``room`` slots of a component would have no owner.

        They are ordered by their next owner, so that many share a transaction. Workers begin with different owners.
        """
        released = Counter[str]()
        for owner in sorted(self._moves, key=lambda owner: (owner < self.name, owner)):
            self._forget_finished_moves(owner)
            for component, slot_ids in self._moves.get(owner, {}).items():
                if self._is_paused(component, now):
                    continue
                unowned = self.declarations[component].slots - len(table.claims.get(component, ()))
                for slot_id in slot_ids:
                    if unowned + released[component] >= room:
                        break
                    is_served = slot_id in self.held and slot_id not in self.releasing
                    if is_served and not self._stays(slot_id, decisions, now):
                        released[component] += 1
                        yield slot_id

    def _forget_finished_moves(self, owner: str) -> None:
        """Remove the slots that have been handed over from the front of an owner's line."""
        components = self._moves[owner]
        while components:
            component, slot_ids = next(iter(components.items()))
            while slot_ids and self._is_idle(slot_ids[0]):
                slot_ids.popleft()
            if slot_ids:
                return
            del components[component]
        del self._moves[owner]

    def _stays(self, slot_id: SlotId, decisions: Decisions, now: float) -> bool:
        """Return whether a slot waits for the end of its jobs. If the worker leaves, its scheduler ends them."""
        if not self._is_busy(slot_id):
            return False
        decisions.wake(now + BUSY_SECONDS)
        return True

    def _valid_targets(self, component: str, table: Table) -> Targets | None:
        cached = self._cached_targets.get(component)
        is_valid = cached and cached.changes == table.worker_changes and cached.stored is table.plans.get(component)
        return cached if is_valid else None

    def _targets(self, component: str, declaration: Declaration, table: Table) -> Targets:
        """Return the current targets. They are computed when a plan or a worker has changed, and not after each
        claim."""
        if (cached := self._valid_targets(component, table)) is not None:
            return cached
        candidates = table.shared_candidates(component)
        outlook = self._find_outlook(component, declaration.slots, table, candidates)
        stored, names = outlook.stored, candidates.ranks.keys()
        plan = stored if outlook.is_staffed else outlook.plan
        mine: set[Slot] = set()
        others: dict[SlotId, str] = {}
        if stored is not None and plan is not None and names:
            mine.update(_planned_slots(stored, plan, names, self.name))
            for slot in sorted(self._present_slots(component, declaration.slots) - mine):
                if (owner := stored.owner(slot)) in names:
                    others[component, slot] = owner
                elif self.name not in names:  # a plan that is not stored yet takes no slot from a worker that stays
                    others[component, slot] = plan.owner(slot) or ""
        targets = Targets(table.worker_changes, stored, outlook, candidates.ranks.get(self.name), mine, others)
        self._replace_targets(component, targets)
        return targets

    def _find_outlook(self, component: str, slots: int, table: Table, candidates: Candidates) -> _Outlook:
        if slots == 1 or any(offers[component].jobs for offers in candidates.offers):
            return _Outlook(component, slots, table, candidates, is_generic=False)
        key = slots, id(table.plans.get(component)), candidates  # the hash of a plan would visit all its members
        if (outlook := self._outlooks.get(key)) is None:
            outlook = self._outlooks[key] = _Outlook(component, slots, table, candidates, is_generic=True)
        return outlook

    def _replace_targets(self, component: str, targets: Targets) -> None:
        if (former := self._cached_targets.get(component)) is not None:
            self._has_new_plan |= former.stored is not targets.stored
            for owner in set(former.others.values()):
                self._moves.get(owner, {}).pop(component, None)
        for slot_id, owner in targets.others.items():
            self._moves.setdefault(owner, defaultdict(deque))[component].append(slot_id)
        if not targets.outlook.is_outdated or targets.rank is None:
            self._outdated.pop(component, None)
        else:
            self._outdated.setdefault(component, None)
        self._cached_targets[component] = targets

    def _present_slots(self, component: str, slots: int) -> set[int]:
        """Return the slots of a component that this worker holds, claims or releases."""
        groups = filter(None, (self.held, self.claiming, self.releasing))
        return {slot for group in groups for slot in range(slots) if (component, slot) in group}

    def _write_plans(self, table: Table, now: float, decisions: Decisions) -> None:
        if self._has_new_plan:
            self._has_new_plan, self._last_plan_at = False, now
        if not self.is_writing_plans:
            for component in self._outdated:
                self._write_plan(component, self._cached_targets[component], table, now, decisions)

    def _write_plan(self, component: str, targets: Targets, table: Table, now: float, decisions: Decisions) -> None:
        """Add the next plan to the decisions if it is this worker's turn to write it."""
        revision, outdated = table.plan_revisions.get(component, 0), self._outdated.get(component)
        if outdated is None or outdated.revision != revision:
            outdated = self._outdated[component] = _OutdatedPlan(revision, now, now)
        at = outdated.since
        if targets.rank:  # a new plan of any component shows that an older worker is at work
            at = max(at, self._last_plan_at) + targets.rank * RANK_PAUSE_SECONDS * table.wait_factor
        if targets.outlook.is_growing:
            at += JOIN_PAUSE_SECONDS
        at = max(at, outdated.retry_at)
        if now >= at:
            plan = targets.outlook.plan
            assert plan is not None, "it differs from the stored plan, which is never replaced by none"
            decisions.plans.append(PlanWrite(component, plan, revision))
            at = outdated.retry_at = now + RANK_PAUSE_SECONDS  # to try again if the write is refused or lost
        decisions.wake(at)

    def _is_idle(self, slot_id: SlotId) -> bool:
        return slot_id not in self.held and slot_id not in self.claiming and slot_id not in self.releasing

    def _adopt(self, table: Table, decisions: Decisions) -> Iterator[SlotId]:
        """Yield the orphans to claim, and release those that are no longer wanted."""
        for slot_id, is_wanted in list(self._orphans.items()):
            claim = table.claim(*slot_id)
            if is_wanted:
                if (claim is None or claim.worker == self.name) and self._is_idle(slot_id):
                    yield slot_id
            elif self._is_idle(slot_id):
                del self._orphans[slot_id]
            elif slot_id in self.held and slot_id not in self.releasing:
                decisions.releases.append(slot_id)

    def _place_daemon(
        self, component: str, declaration: Declaration, table: Table, me: Worker, decisions: Decisions
    ) -> Iterator[SlotId]:
        """Yield the daemon's slot if this worker should claim it, or release the slot if another worker should.

        A daemon needs no plan. It has one slot for each worker, or one for each node. A node's slot belongs to the
        oldest worker on that node.
        """
        # A dedicated worker hosts only components that select it with where=, and a daemon cannot have that option.
        if me.dedicated:
            return
        slot = me.name
        owner: str | None = me.name
        if declaration.kind == "daemon per node":
            slot = me.node
            candidates = table.shared_candidates(component).workers
            owner = next((worker.name for worker in candidates if worker.node == me.node), None)
        slot_id = (component, slot)
        if owner == self.name:
            claim = table.claim(component, slot)
            if (claim is None or claim.worker == self.name) and self._is_idle(slot_id):
                yield slot_id
        elif owner is not None and slot_id in self.held and slot_id not in self.releasing:
            decisions.releases.append(slot_id)
