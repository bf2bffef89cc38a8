"""Apps with many tasks or workflows."""

import types
import uuid

import quorate.app as q
from quorate.app.placement.plan import next_plan


def declare_tasks(app, numbers, **options):
    """Declare a task for each number, which adds that number to its argument. Return them by number."""

    def declare(number):
        async def add(value: int) -> int:
            return value + number

        return app.task(name=f"task_{number}", **options)(add)

    return {number: declare(number) for number in numbers}


def declare_workflows(app, numbers, slots):
    """Like ``declare_tasks``, for tests that need slots. Return objects with the ``at`` and ``execute`` of a task."""

    def declare(number):
        @app.workflow(name=f"flow_{number}", slots=slots)
        class Add(q.Workflow[int, int]):
            async def run(self, value: int) -> int:
                return value + number

        return types.SimpleNamespace(at=Add.at, execute=lambda value: Add.at(uuid.uuid4().hex).execute(value))

    return {number: declare(number) for number in numbers}


def large_app(count, slots=2):
    app = q.App("large")
    return app, declare_workflows(app, range(count), slots)


def is_settled(table, workers):
    """Return whether this many workers own all slots as planned, and have built all indexes."""
    if len(table.workers) != workers:
        return False
    for name, declaration in table.declarations.items():
        if not declaration.slots:  # a task
            continue
        plan, claims = table.plans.get(name), table.claims.get(name, {})
        if len(claims) < declaration.slots or next_plan(name, declaration.slots, plan, table.candidates(name)) != plan:
            return False
        if any(claim.worker != plan.owner(slot) for slot, claim in claims.items()):
            return False
        if name.startswith("flow_") and b'"complete"' not in table.index_rows.get(name, [b""])[0]:
            return False
    return True
