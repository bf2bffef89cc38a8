"""A worker is drained only if others can take over its work."""

import copy

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from quorate import aio
from quorate.app.admin import operations
from quorate.app.admin.connection import open_admin
from quorate.app.admin.status import read_health
from quorate.errors import Rejected


def make_app():
    app = q.App("mill")

    @app.sharded(slots=2)
    class Sack(q.Component[str]): ...

    @app.daemon(per="worker")
    class Miller(q.Component[None]): ...

    @app.task(queue=app.queue("fine"))
    async def sift() -> None: ...

    return app


def test_command_refuses_the_last_worker(worker, shell):
    assert "no other worker can take over Account, Card, Rate, jobs" in shell.run("drain bank w1", code=1).stderr
    assert shell.json("status bank", code=None)["apps"][0]["workers"][0]["state"] == "active"


@in_event_loop
async def test_only_worker_of_a_queue_and_the_last_without_a_cordon_are_refused():
    app = make_app()
    async with (
        aio.local() as client, app.run(client, name="w1"), app.run(client, name="w2", queues=["default"]),
        open_admin(client, "mill") as admin,
    ):  # fmt: skip
        table = admin.table
        with pytest.raises(Rejected, match="can take over sift:"):
            await operations.drain(admin.client, table, "w1")
        assert operations.find_successors(table, "w2") == ["w1"]
        await operations.cordon(admin.client, table, table.workers["w1"].node)
        await until(lambda: bool(table.cordons))
        with pytest.raises(Rejected, match="can take over Sack"):
            await operations.drain(admin.client, table, "w2")


@in_event_loop
async def test_two_operators_cannot_drain_both_workers_and_health_names_a_drained_survivor():
    async def reasons():
        health = (await read_health(admin, 5.0))["health"]
        return {reason["kind"] for reason in health["reasons"] if "drain APP w1 --undo" in reason["text"]}

    app = make_app()
    async with aio.local() as client, app.run(client, name="w1"), open_admin(client, "mill") as admin:
        async with app.run(client, name="w2"):
            await until(lambda: len(admin.table.workers), 2)
            outdated = copy.copy(admin.table)
            outdated.drains = set()
            await operations.drain(admin.client, admin.table, "w1")
            await operations.drain(admin.client, admin.table, "w1")
            with pytest.raises(Rejected, match="has just been drained"):
                await operations.drain(admin.client, outdated, "w2")
            await until(lambda: {claim.worker for claim in admin.table.claims["Sack"].values()}, {"w2"})
        await until(reasons, {"no_owner", "queue_no_worker"})
