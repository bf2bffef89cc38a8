"""Operations on a running app: drain a worker, cordon a node, move a slot. They write to the table, and the workers
react."""

from __future__ import annotations

from quorate.aio import Client
from quorate.app.admin.connection import listed
from quorate.app.placement.table import CORDONS, DRAINS, PLANS, Table
from quorate.errors import InvalidArgument, Rejected

__all__ = ["cordon", "drain", "move"]


async def drain(client: Client, table: Table, worker: str, *, undo: bool = False) -> None:
    """Make a worker hand over all its slots, and give it no slots until this is undone.

    This applies to the name, also after a restart of the worker. Raises InvalidArgument if there is no such worker.
    """
    if not undo and worker not in table.workers:
        raise InvalidArgument(f"unknown worker {worker!r}; expected one of {listed(table.workers)}")
    await _mark(client, DRAINS + worker, undo)


async def cordon(client: Client, table: Table, node: str, *, undo: bool = False) -> None:
    """Assign no more slots to the workers of a node; they keep their current slots.

    Raises InvalidArgument for an unknown node.
    """
    nodes = {worker.node for worker in table.workers.values()}
    if not undo and node not in nodes:
        raise InvalidArgument(f"no worker runs on the node {node!r}; expected one of {listed(nodes)}")
    await _mark(client, CORDONS + node, undo)


async def move(client: Client, table: Table, component: str, slot: int, worker: str) -> None:
    """Assign a slot to another worker in the plan; its owner then hands it over. If that worker is full, it gives up
    another slot.

    Raises InvalidArgument if the component, slot or worker does not exist, and Rejected if the plan changes in the
    meantime.
    """
    plan = table.plans.get(component)
    if plan is None:
        raise InvalidArgument(f"unknown sharded component {component!r}; expected one of {listed(table.plans)}")
    if worker not in plan:
        raise InvalidArgument(f"cannot move a slot of {component} to {worker!r}; expected one of {listed(plan)}")
    moved = plan.with_owner(slot, worker)
    if not await client.compare_and_set(PLANS + component, moved.to_bytes(), table.plan_revisions[component]):
        raise Rejected(f"the plan of {component} has just changed; check it and try again")


async def _mark(client: Client, key: str, undo: bool) -> None:
    if undo:
        await client.delete(key)
    else:
        await client.put(key, b"1")
