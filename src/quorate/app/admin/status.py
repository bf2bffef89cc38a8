"""Workers, slots, failures and traffic of an app, as JSON documents."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from typing import Final

from quorate.app.admin.connection import Admin
from quorate.app.admin.state import Document
from quorate.app.admin.values import timestamp
from quorate.app.hosting.problems import read_problems
from quorate.app.hosting.requests import Measure
from quorate.app.hosting.traffic import Tally, Traffic
from quorate.app.placement.table import Table, Worker
from quorate.errors import QuorateError

__all__ = ["read_status", "read_traffic", "slots_of"]

MEASURE_SECONDS: Final = 1.0


async def read_status(admin: Admin) -> Document:
    """Return the workers and components of an app, and what fails."""
    problems, table = await read_problems(admin.client), admin.table
    owned = Counter(claim.worker for claims in table.claims.values() for claim in claims.values())
    unreachable = {problem.subject for found in problems.values() for problem in found if not problem.component}
    workers = [
        {
            "name": worker.name, "node": worker.node, "zone": worker.zone, "address": worker.address,
            "labels": list(worker.labels), "slots": owned[worker.name],
            "state": "unreachable" if worker.name in unreachable else _state(table, worker.name),
        }
        for worker in sorted(table.workers.values(), key=lambda worker: worker.name)
    ]  # fmt: skip
    components = []
    for component, declaration in sorted(table.declarations.items()):
        claims = table.claims.get(component, {})
        plan = table.plans.get(component)
        moving = 0 if plan is None else sum(plan.owner(int(slot)) != claim.worker for slot, claim in claims.items())
        slots = len(claims) if declaration.kind.startswith("daemon") else declaration.slots
        components.append(
            {"name": component, "kind": declaration.kind, "slots": slots, "owned": len(claims), "moving": moving}
        )
    failing = [
        {
            "component": problem.component, "subject": problem.subject, "action": problem.action, "worker": worker,
            "error": problem.error, "failures": problem.failures, "failed_at": timestamp(problem.failed_at),
            "retry_at": None if problem.retry_at is None else timestamp(problem.retry_at),
        }
        for worker, found in problems.items()
        for problem in found
    ]  # fmt: skip
    failing.sort(key=lambda row: (row["component"], row["subject"], row["action"]))
    return {"name": admin.name, "workers": workers, "components": components, "failing": failing}


def _state(table: Table, name: str) -> str:
    worker = table.workers[name]
    if worker.leaving:
        return "leaving"
    if name in table.drains:
        return "drained"
    return "cordoned" if worker.node in table.cordons else "active"


def slots_of(admin: Admin, component: str) -> list[Document]:
    """Return the slots of a component with their owners."""
    declaration = admin.declaration(component)
    claims, plan = admin.table.claims.get(component, {}), admin.table.plans.get(component)
    numbered = range(0 if declaration.kind.startswith("daemon") else declaration.slots)
    rows = []
    for slot in sorted({*claims, *numbered}, key=lambda slot: (isinstance(slot, str), slot)):
        claim = claims.get(slot)
        planned = plan.owner(slot) if plan is not None and isinstance(slot, int) else None
        owner = None if claim is None else claim.worker
        rows.append({
            "component": component, "slot": slot, "owner": owner, "epoch": None if claim is None else claim.epoch,
            "moves_to": planned if planned != owner else None,
        })  # fmt: skip
    return rows


async def read_traffic(admin: Admin) -> Document:
    """Return rates and latencies: in total, by method, and by worker. Workers without figures are left out."""
    total = Tally()
    methods: dict[str, Tally] = defaultdict(Tally)
    workers: dict[str, Document] = {}

    async def measure(worker: Worker) -> None:
        try:
            traffic = await admin.ask(worker, Measure(), Traffic, MEASURE_SECONDS)
        except QuorateError:
            return
        if traffic.methods is None:
            return
        own = Tally()
        for method, tally in traffic.methods.items():
            for target in (total, own, methods[method]):
                target.add(tally)
        workers[worker.name] = _figures(own) | {"active": sum(traffic.active.values())}

    await asyncio.gather(*map(measure, admin.workers()))
    by_method = {name: _figures(methods[name]) for name in sorted(methods)}
    return {"total": _figures(total), "methods": by_method, "workers": workers}


def _figures(tally: Tally) -> Document:
    return {"calls": tally.calls, "errors": tally.errors, "p50": tally.percentile(50), "p99": tally.percentile(99)}
