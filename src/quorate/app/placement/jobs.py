"""Gives the slot of each job to a worker that knows the job, while several versions of an app run. Pure."""

from __future__ import annotations

import struct
from collections.abc import Container

from quorate.app.core._core import slot_of
from quorate.app.placement.table import Worker
from quorate.ring import SlotMap, placement_form

__all__ = ["place_jobs", "without_outdated"]


def without_outdated(component: str, candidates: list[Worker], cordons: Container[str]) -> list[Worker]:
    """Leave out each worker whose jobs are a strict subset of another worker's."""
    known = {worker.name: frozenset(worker.offers[component].jobs) for worker in candidates}
    versions = {known[worker.name] for worker in candidates if worker.node not in cordons}
    return [worker for worker in candidates if not any(known[worker.name] < version for version in versions)]


def place_jobs(component: str, plan: SlotMap, candidates: list[Worker]) -> SlotMap:
    """Exchange slots so that their owners know their jobs. Returns ``plan`` itself if no exchange helps."""
    suitable = _suitable_workers(component, plan.slots, candidates)
    before = [plan.owner(slot) or "" for slot in range(plan.slots)]
    owners = before.copy()

    def suits(slot: int, worker: str) -> bool:
        return slot not in suitable or worker in suitable[slot]

    for slot in sorted(suitable):
        for other, owner in enumerate(owners):
            if suits(slot, owners[slot]):
                break
            if suits(slot, owner) and (suits(other, owners[slot]) or not suits(other, owner)):
                owners[slot], owners[other] = owner, owners[slot]
    if owners == before:
        return plan
    # SlotMap.with_owner() chooses the other slot of an exchange itself, which could undo an earlier one.
    payload = struct.pack(f"<{plan.slots}H", *map(plan.names.index, owners))
    form = placement_form.encode("SlotMap", plan.seed, plan.epoch + 1, plan.slots, plan.members, payload)
    return SlotMap.from_bytes(form)


def _suitable_workers(component: str, slots: int, candidates: list[Worker]) -> dict[int, set[str]]:
    """Return for each slot with jobs the workers that know most of them. In a tie, the newest worker's jobs win."""
    known: dict[int, dict[str, set[str]]] = {}
    for worker in reversed(candidates):
        for job in worker.offers[component].jobs:
            known.setdefault(slot_of(job.encode(), slots), {}).setdefault(worker.name, set()).add(job)
    suitable = {}
    for slot, workers in known.items():
        most = max(workers.values(), key=len)
        suitable[slot] = {name for name, jobs in workers.items() if jobs == most}
    return suitable
