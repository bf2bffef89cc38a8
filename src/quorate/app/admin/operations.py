"""Operations on a running app: drain a worker, cordon a node, move a slot. They write to the table, and the workers
react."""

from __future__ import annotations

from collections.abc import Iterable

from quorate.aio import Client
from quorate.api import op
from quorate.app.admin.connection import listed
from quorate.app.common.names import list_names
from quorate.app.placement.table import CORDONS, DRAINS, PLANS, Table, Worker
from quorate.app.tasks.roster import may_execute
from quorate.errors import InvalidArgument, Rejected

__all__ = ["cordon", "drain", "find_successors", "move"]


async def drain(client: Client, table: Table, worker: str, *, undo: bool = False) -> None:
    """Make a worker hand over all its slots, and give it no slots until this is undone.

    This applies to the name, also after a restart of the worker. Raises the errors of :func:`find_successors`.
    """
    if undo:
        await client.delete(DRAINS + worker)
        return
    # Two operators must not drain two workers, each of which is the other's successor.
    conditions = [op.missing(DRAINS + name) for name in find_successors(table, worker)]
    if not (await client.transaction().when(*conditions).then(op.put(DRAINS + worker, b"1")).commit()).succeeded:
        raise Rejected(f"cannot drain {worker}, because another worker has just been drained: check it and try again")


def find_successors(table: Table, name: str) -> list[str]:
    """Return a few workers that together can take over all the work of a worker. Daemons need no successor.

    Raises InvalidArgument if there is no such worker, and Rejected if some of its work would stop.
    """
    if (worker := table.workers.get(name)) is None:
        raise InvalidArgument(f"unknown worker {name!r}; expected one of {listed(table.workers)}")
    others = [other for other in table.workers.values() if not (other is worker or other.leaving)]
    others = [other for other in others if other.name not in table.drains]
    successors: dict[str, None] = {}
    stopped: set[str] = set()

    def choose(component: str, able: Iterable[Worker]) -> None:
        if (successor := next(iter(able), None)) is None:
            stopped.add(component)
        else:
            successors[successor.name] = None

    hosts = [other for other in others if other.node not in table.cordons]
    for component in worker.offers:
        declaration = table.declarations.get(component)
        is_daemon = declaration is not None and declaration.kind.startswith("daemon")
        if not is_daemon and name in table.shared_candidates(component).ranks:
            offering = (host for host in hosts if component in host.offers)
            choose(component, (host for host in offering if table.may_host(host, host.offers[component])))
        if may_execute(table, worker, component):
            choose(component, (other for other in others if may_execute(table, other, component)))
    if stopped:
        raise Rejected(
            f"cannot drain {name}, because no other worker can take over {list_names(sorted(stopped))}: start another "
            "worker, or restore one that is drained or cordoned; to stop that work, pause its queue or stop the worker"
        )
    return list(successors)


async def cordon(client: Client, table: Table, node: str, *, undo: bool = False) -> None:
    """Assign no more slots to the workers of a node; they keep their current slots.

    Raises InvalidArgument for an unknown node.
    """
    nodes = {worker.node for worker in table.workers.values()}
    if not undo and node not in nodes:
        raise InvalidArgument(f"no worker runs on the node {node!r}; expected one of {listed(nodes)}")
    await (client.delete(CORDONS + node) if undo else client.put(CORDONS + node, b"1"))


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
