"""Checks how slots are assigned to workers. The other laws depend on these guarantees.

A *plan* says which worker should own each slot, and a *claim* is the key that a worker creates in the cluster to own a
slot. The checks run whenever a plan or a claim changes.
"""

import collections
import itertools
import math

import msgspec

from quorate.ring import SlotMap
from quorate.store.views import EventKind
from simulator.laws import keeping
from simulator.laws.judge import Violation
from simulator.recording.tenures import Tenures

LAW = "placement"
FREE_SECONDS_MAX = 10.0
"""How long a slot may be without an owner when there is no fault. It allows for a session's expiry and a retry."""
ANSWER_SECONDS = 1.0
"""Without faults, a worker learns within this time that the outcome of its attempt is stored."""
VALID_PLANS_MAX = 3
"""How many of a component's latest plans count as valid. A worker may follow a plan that was replaced a moment ago."""


class Placement:
    """Follows an app's workers, slot plans and slot claims (the keys under ``live/``), and collects violations.

    ``owners`` maps each claimed slot to the name of its worker.
    """

    def __init__(self, stage):
        self.violations = []
        self.owners = {}
        self.plans = collections.defaultdict(lambda: collections.deque(maxlen=VALID_PLANS_MAX))
        self._stage = stage
        self._claimed = collections.defaultdict(Tenures)
        self._planned = collections.defaultdict(Tenures)
        self._free_since = {}
        self._reassigned_slots = set()
        """The slots that a recent plan assigns to a worker other than their owner. The owner may release these."""
        self._leaving_workers = set()

    def on_change(self, event):
        folder, *names = event.name.decode().partition("/live/")[2].split("/")
        if folder == "claims" and names[1].isdigit():
            (self._on_claim if event.kind is EventKind.PUT else self._on_release)((names[0], int(names[1])), event)
        elif folder == "plans" and event.kind is EventKind.PUT:
            self._on_plan(names[0], SlotMap.from_bytes(event.value))
        elif folder == "workers" and event.kind is EventKind.PUT:
            is_leaving = msgspec.json.decode(event.value).get("leaving", False)
            (self._leaving_workers.add if is_leaving else self._leaving_workers.discard)(names[0])

    def owners_of(self, history, begin, end):
        """Return the names of the workers that have owned a run's slot, or were planned to."""
        definition = self._stage.globals_of(1)["app"].definitions[history.workflow]
        return self.owners_of_slot((history.workflow, definition.slot_of(history.id.encode())), begin, end)

    def owners_of_slot(self, slot_id, begin, end):
        return self._claimed[slot_id].holders(begin, end) | self._planned[slot_id].holders(begin, end)

    def check_writer(self, component, key, process):
        """Check that the process that has written a key owns its slot. The cluster should refuse any other commit."""
        if (definition := self._stage.globals_of(1)["app"].definitions.get(component)) and not definition.is_daemon:
            owner = self.owners.get((component, definition.slot_of(key)))
            if owner != process.name:
                self._report("only the owner writes", f"{process.name} has written {component} {key}, not {owner}")

    def check_sessions(self):
        for worker in (stage := self._stage).workers:
            sessions = [session for session in worker.connection.sessions if session.is_worker_session]
            for lost, session in itertools.pairwise(sessions):
                since, lost_at = max(worker.stop_noticed_at, worker.ready_at) + 1, min(lost.ended_at, lost.lost_at)
                if keeping.keeps_attempts(worker) and self._may_hold_attempt(worker, lost_at):
                    since += stage.story.stop_seconds  # it needs a session to hand the outcome over
                if session.opened_at > since:
                    self._report("a stopping worker does not join again", f"{worker.name} has opened a new session")

    def _may_hold_attempt(self, worker, time):
        """Return whether a worker may have an attempt then, or an outcome that it does not know to be stored."""
        stage = self._stage
        if stage.program.transactional and any(
            "running" in history.statuses(time - ANSWER_SECONDS, time) for history in stage.store_history.histories
        ):
            return True  # an attempt may be waiting for the database, before any of its code has run
        for attempt in [attempt for attempt in stage.witness.attempts if attempt.process is worker]:
            stored_at = stage.store_history.token_stored_at.get(attempt.token, math.inf)
            ended_at = next((write.at for write in attempt.history.writes if write.record.ended), math.inf)
            settled_at = max(attempt.until, min(stored_at, ended_at))
            if time < stage.first_calm(settled_at, ANSWER_SECONDS) + ANSWER_SECONDS:
                return True
        return False

    def _report(self, rule, text):
        self.violations.append(Violation(LAW, rule, text))

    def _on_claim(self, slot_id, event):
        stage, name = self._stage, event.value.decode()
        for worker in stage.workers:
            host = None if worker.is_dead or worker.running is None else worker.running.host
            is_served = host and slot_id in host.owned and not host.owned[slot_id].closing and host.is_alive()
            is_unaware_of_loss = any(
                session.is_forced and session.lost_at > stage.world.now for session in worker.connection.sessions
            )
            if slot_id in self.owners or (is_served and not is_unaware_of_loss):
                self._report("a slot has one owner", f"{name} has claimed {slot_id} beside another owner")
        since = stage.world.now - FREE_SECONDS_MAX
        was_free_too_long = self._free_since.pop(slot_id, since) < since and not slot_id[0].startswith("limit:")
        had_fault_or_move = stage.had_fault(since, stage.world.now) or stage.had_slot_moves(since, stage.world.now)
        if was_free_too_long and stage.had_serving_worker(since) and not had_fault_or_move:
            self._report("a free slot gets an owner", f"{slot_id} has had none for over {FREE_SECONDS_MAX:g} s")
        self.owners[slot_id] = name
        self._claimed[slot_id].pass_to(name, stage.world.now)
        is_planned_owner = all(plan.owner(slot_id[1]) == name for plan in self.plans[slot_id[0]])
        (self._reassigned_slots.discard if is_planned_owner else self._reassigned_slots.add)(slot_id)

    def _on_release(self, slot_id, event):
        worker, now = self.owners.pop(slot_id), self._stage.world.now
        self._free_since[slot_id] = now
        has_reason = (
            slot_id in self._reassigned_slots or worker in self._leaving_workers or self._stage.had_slot_moves(now, now)
        )
        if event.kind is not EventKind.EXPIRE and not has_reason:
            self._report("a slot moves only by a plan", f"{worker} has given {slot_id} away")

    def _on_plan(self, component, plan):
        if plans := self.plans[component]:
            previous_plan, counts = plans[-1], plan.counts()
            slots = sum(counts.values())
            slots_per_worker_max = -(-slots // len(counts))
            moves_needed = slots - sum(
                min(count, slots_per_worker_max) for name, count in previous_plan.counts().items() if name in counts
            )
            moved = sum(previous_plan.owner(slot) != plan.owner(slot) for slot in range(slots))
            if moved != moves_needed:
                self._report("a plan moves as few slots as it can", f"{component}: {moved} instead of {moves_needed}")
        plans.append(plan)
        for slot in range(sum(plan.counts().values())):
            self._planned[component, slot].pass_to(plan.owner(slot), self._stage.world.now)
        self._reassigned_slots.update(
            (name, slot)
            for (name, slot), owner in self.owners.items()
            if name == component and plan.owner(slot) != owner
        )
