"""Health, workers, slots, failures and traffic of an app, as JSON documents."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from typing import Final

import msgspec

from quorate.app.admin.bottlenecks import find_bottlenecks
from quorate.app.admin.connection import Admin
from quorate.app.admin.offline import known_programs
from quorate.app.admin.queues import read_overview
from quorate.app.admin.requests import Examine, Measure
from quorate.app.admin.state import Document
from quorate.app.core.records.routes import NO_ADDRESS
from quorate.app.core.records.tasks import TASK
from quorate.app.door.entrance import describe_conversion
from quorate.app.health.monitor import RUNNING_MAX
from quorate.app.health.status import Backlog, QueueLoad, Reason, Report, describe_unreachable, judge
from quorate.app.placement.history import History
from quorate.app.placement.table import Table, Worker
from quorate.app.placement.tunnels import read_tunnel_notes
from quorate.app.stats.problems import find_unreachable, read_problems
from quorate.app.stats.traffic import Tally, Traffic
from quorate.app.stores.binding import CLUSTER
from quorate.app.tasks.counting.figures import CountQueues, load_of
from quorate.app.transport.stamps import StampUnavailable
from quorate.app.values.json import timestamp
from quorate.errors import QuorateError, RequestTimeout, Unsupported

__all__ = ["read_health", "read_status", "read_traffic", "slots_of"]

MEASURE_SECONDS: Final = 1.0


async def read_status(admin: Admin) -> Document:
    """Return the workers and components of an app, and its current failures."""
    problems, table = await read_problems(admin.client), admin.table
    owned = Counter(claim.worker for claims in table.claims.values() for claim in claims.values())
    unreachable = {problem.subject for reported in problems.values() for problem in reported if not problem.component}
    notes = await read_tunnel_notes(admin.client)
    tunneled = {note.neighbor for note in notes.values()}
    workers = [
        {
            "name": worker.name, "node": worker.node, "zone": worker.zone,
            "address": "none" if worker.address == NO_ADDRESS else worker.address,
            "tunnel": worker.address == NO_ADDRESS or worker.name in tunneled,
            "labels": list(worker.labels), "slots": owned[worker.name], "version": worker.version or None,
            "state": "unreachable" if worker.name in unreachable else _state(table, worker.name),
        }
        for worker in sorted(table.workers.values(), key=lambda worker: worker.name)
    ]  # fmt: skip
    components = []
    for component, declaration in sorted(table.declarations.items()):
        if declaration == TASK:  # it has no slots
            continue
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
        for worker, reported in problems.items()
        for problem in reported
    ]  # fmt: skip
    failing.sort(key=lambda row: (row["component"], row["subject"], row["action"]))
    conversion = None
    with contextlib.suppress(Unsupported):  # a later release has written the record
        conversion = await describe_conversion(admin.client) if table.declarations else None
    return {
        "name": admin.name, "workers": workers, "components": components, "failing": failing,
        "conversion": conversion,
        "no_tunnel": max((note.obstacle for note in notes.values()), default="") or None,
    }  # fmt: skip


async def read_health(admin: Admin, seconds: float, history: History | None = None, store: str = CLUSTER) -> Document:
    """Return the health status and the data behind it. Workers have ``seconds`` to answer; None means unknown.

    The events are those that the oldest worker has seen. A ``history`` keeps them, and adds its own. ``store`` is
    the URL at which the queues are counted without workers.
    """
    shown = "unknown"
    with contextlib.suppress(Unsupported):
        shown = await admin.store_name()
    answers, queues = await asyncio.gather(_examine(admin, seconds), _read_queue_loads(admin, seconds, store))
    is_django = not admin.table.workers and (await known_programs(admin)).is_django
    verdict = judge(
        admin.table, answers, queues, is_django=is_django, stored=await _read_connection_problems(admin, answers)
    )
    reports = {name: report for name, report in answers.items() if isinstance(report, Report)}
    probes = {report.is_store_up for report in reports.values()}
    running: list[Document] = [
        msgspec.structs.asdict(call) | {"worker": name} for name, report in reports.items() for call in report.running
    ]
    events = [event for report in reports.values() for event in report.events]
    if history is not None:
        history.add_earlier(events)
        events = list(history.events)
    bottlenecks = find_bottlenecks(admin.table, reports, () if isinstance(queues, str) else queues)
    return {
        "health": {"status": verdict.status, "reasons": [reason._asdict() for reason in verdict.reasons]},
        "bottlenecks": [bottleneck._asdict() for bottleneck in bottlenecks],
        "store": {
            "name": shown,
            "state": "down" if False in probes else "up" if True in probes else "unknown",
            "error": max((report.store_error for report in reports.values()), default="") or None,
        },
        "backlog": None if verdict.backlog is None else _describe_backlog(verdict.backlog),
        "history": [
            {"workflow": workflow, "since": timestamp(piles.history_since)}
            for workflow, piles in sorted((verdict.backlog or {}).items())
            if piles.history_since is not None
        ],
        "running": sorted(running, key=lambda call: -call["seconds"])[:RUNNING_MAX] if reports else None,
        "events": [
            {"at": timestamp(event.at), "kind": event.kind, "worker": event.worker, "to": event.to or None,
             "slots": event.slots or None}
            for event in reversed(events)
        ],
    }  # fmt: skip


async def _read_connection_problems(admin: Admin, answers: dict[str, Report | str]) -> list[Reason]:
    """Return the connection problems that workers have stored, because an unreachable worker cannot report them."""
    if all(isinstance(answer, Report) and not answer.unreachable for answer in answers.values()):
        return []
    try:
        problems, notes = await read_problems(admin.client), await read_tunnel_notes(admin.client)
    except QuorateError:
        return []
    reasons = [
        Reason("unreachable", "", describe_unreachable(name, other))
        for name, other in find_unreachable(problems, admin.table.workers).items()
        if not isinstance(answers.get(name), Report)
    ]
    obstacles = sorted({note.obstacle for note in notes.values() if note.obstacle})
    return reasons + [Reason("unreachable", "", f"there is no tunnel: {obstacle}") for obstacle in obstacles]


def _describe_backlog(backlog: dict[str, Backlog]) -> list[Document]:
    return [
        {"component": component, "kind": kind, **msgspec.structs.asdict(pile)}
        for component, piles in backlog.items()
        for kind, pile in piles.counts_by_kind().items()
        if pile.count or pile.is_partial
    ]


async def _read_queue_loads(admin: Admin, seconds: float, store: str) -> list[QueueLoad] | str:
    """Return the queues, or why they are not known."""
    try:
        overview = await asyncio.wait_for(read_overview(admin, CountQueues(wants_details=False), store), seconds)
    except QuorateError as error:
        return str(error)
    except TimeoutError:
        return f"they were not counted within {seconds:g} s"
    return [load_of(status) for status in overview.queues]


async def _examine(admin: Admin, seconds: float) -> dict[str, Report | str]:
    """Return the report of each worker, or why there is none. One worker also reports on the whole app."""

    async def ask(worker: Worker, for_app: bool) -> Report | str:
        try:
            return await _ask_for_report(admin, worker, Examine(for_app), seconds)
        except RequestTimeout:
            return f"no answer within {seconds:g} s"
        except (QuorateError, msgspec.DecodeError) as error:
            return str(error)

    workers = sorted(admin.table.workers.values(), key=lambda worker: worker.joined)
    answers = await asyncio.gather(*(ask(worker, worker is workers[0]) for worker in workers))
    substitute = next((number for number, answer in enumerate(answers) if isinstance(answer, Report)), 0)
    if substitute:
        answers[substitute] = await ask(workers[substitute], True)
    # A worker that has left meanwhile does not count as silent, and one that has joined has nothing to report yet.
    return {
        worker.name: answer
        for worker, answer in zip(workers, answers, strict=True)
        if worker.name in admin.table.workers
    }


async def _ask_for_report(admin: Admin, worker: Worker, request: Examine, seconds: float) -> Report:
    """Ask a worker for its health report.

    A worker normally proves that it uses this cluster by writing a stamp; see ``transport/stamps.py``. It cannot write
    during an outage, so a report of an outage is accepted without that proof.
    """
    try:
        return await admin.ask(worker, request, Report, seconds)
    except StampUnavailable:
        report = await admin.ask(worker, request, Report, seconds, checks_stamp=False)
        if report.is_connected and report.is_store_up is not False:
            raise
        return report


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
