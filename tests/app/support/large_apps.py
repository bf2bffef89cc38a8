"""Apps with many tasks."""

import quorate.app as q
from quorate.app.placement.plan import next_plan


def declare_tasks(app, numbers, **options):
    """Declare a task for each number, which adds that number to its argument. Return them by number."""

    def declare(number):
        async def add(value: int) -> int:
            return value + number

        return app.task(name=f"task_{number}", **options)(add)

    return {number: declare(number) for number in numbers}


def large_app(count, slots=2):
    app = q.App("large")
    return app, declare_tasks(app, range(count), slots=slots)


def is_settled(table, workers):
    """Return whether this many workers own all slots as planned, and have built all indexes."""
    if len(table.workers) != workers:
        return False
    for name, declaration in table.declarations.items():
        plan, claims = table.plans.get(name), table.claims.get(name, {})
        if len(claims) < declaration.slots or next_plan(name, declaration.slots, plan, table.candidates(name)) != plan:
            return False
        if any(claim.worker != plan.owner(slot) for slot, claim in claims.items()):
            return False
        if name.startswith("task_") and b'"complete"' not in table.index_rows.get(name, [b""])[0]:
            return False
    return True
