"""The most tasks that one relay, one dispatcher and eight owners can pass.

Each role has workers of its own, and a burst keeps them supplied. A worker's event loop uses one core, so the ceiling
of a role is the burst divided by the processor time of its busiest worker.
"""

from __future__ import annotations

import msgspec

from common.output import table
from fleet.program import PATIENCE, task
from fleet.workers import SERVICES, WITHOUT_SLOTS, new_app, wait_until_executed
from quorate.app.placement.table import WORKERS, Table, Worker
from quorate.app.tasks.dispatch.roster import Roster
from quorate.app.tasks.intake.relay import RELAY

OWNERS = [f"owner{number}" for number in range(8)]
EXECUTORS = [f"executor{number}" for number in range(8)]


def name_dispatcher(model: Worker) -> str:
    """Return a name with which a worker becomes the dispatcher."""
    trial = Table()
    for name in model.name, *OWNERS, *EXECUTORS, *(f"dispatcher{number}" for number in range(500)):
        trial.put((WORKERS + name).encode(), msgspec.json.encode(msgspec.structs.replace(model, name=name)), 1, 1, 1)
    return Roster(trial).dispatcher_of("default").name


async def measure(service: str, count: int) -> dict[str, float]:
    async def burst() -> None:
        await task.at(timeout=PATIENCE).aenqueue_many([()] * count)
        await wait_until_executed()

    async with new_app(service) as workers:
        await workers.start(*OWNERS, queues=["unused"])
        await workers.start("relay", queues=["unused"], weight=WITHOUT_SLOTS)
        dispatcher = name_dispatcher(workers.table.workers["relay"])
        await workers.start(dispatcher, queues=["unused"], weight=WITHOUT_SLOTS)
        await workers.start(*EXECUTORS, weight=WITHOUT_SLOTS)
        await workers.assign(RELAY, "relay")
        assert {claim.worker for claim in workers.table.claims["task0"].values()} == set(OWNERS)
        await workers.ask("connect_to_all")
        costs = await workers.measure(burst)
    roles = {"the relay of an app": ["relay"], "the dispatcher of a queue": [dispatcher], "eight owners": OWNERS}
    return {role: 1e3 * count / max(costs[name][0].processor_ms for name in names) for role, names in roles.items()}


async def report(services: list[str], count: int) -> None:
    columns = [await measure(service, count) for service in services]
    rows = [[role, *(f"{round(column[role], -2):,.0f}" for column in columns)] for role in columns[0]]
    print(table(["tasks a second through", *(SERVICES[service] for service in services)], rows), end="\n\n", flush=True)
