"""A commit whose outcome is unknown may land later. Its stored work is done without a request for its key."""

import asyncio

import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, rigged, until
from quorate import CallFailed, Indeterminate
from quorate.app.state.key import RECHECK_SECONDS

pytestmark = pytest.mark.portable


def land_late(store, component, key, kind):
    """Call the next commit unknown that stores such an entry, and store it later. Returns a list for its task.

    As in PostgreSQL, reads overtake that commit, and the writes of its key wait for it.
    """

    async def land(commit):
        await asyncio.sleep(5 * RECHECK_SECONDS)
        await write(commit)

    async def intercept(commit):
        if (commit.address.component, commit.address.key) == (component, key):
            if landing:
                await asyncio.wait(landing)
            elif any(entry.kind == kind and entry.value is not None for entry in commit.entries):
                landing.append(asyncio.create_task(land(commit)))
                raise Indeterminate("the connection is lost")
        return await write(commit)

    landing, write = [], store.commit
    store.commit = lambda commit: asyncio.ensure_future(intercept(commit))
    return landing


def declare(app, log):
    place = app.limit("place", concurrency=1)
    go = asyncio.Event()

    @app.workflow(slots=1, limit=place)
    class Child(q.Workflow[None, None]):
        async def run(self) -> None:
            await self.note()

        @q.step
        async def note(self) -> None:
            log.append(self.id)
            await go.wait()

    @app.workflow(slots=1)
    class Parent(q.Workflow[None, None]):
        async def run(self) -> None:
            await Child.at("child").execute(None)
            await self.note()

        @q.step
        async def note(self) -> None:
            log.append("parent")

    @app.sharded(slots=1)
    class Shop(q.Component[str]):
        @q.call
        async def order(self) -> None:
            await self.send(Child.at("order").start, None)

        @q.call
        async def plan(self) -> None:
            await self.remind("reminder", after=0)

        async def on_reminder(self, name: str) -> None:
            log.append(name)

    return Shop, Parent, Child, go


@pytest.mark.parametrize(("method", "kind", "line"), [("order", "message", "order"), ("plan", "reminder", "reminder")])
@rigged
async def test_message_or_reminder_of_a_late_commit_is_delivered(rig, method, kind, line):
    shop, _, _, go = declare(rig.app, log := [])
    go.set()
    await rig.start(tapped=True)
    landing = land_late(rig.store, "Shop", b"shop", kind)
    with pytest.raises(CallFailed, match="Indeterminate"):
        await getattr(shop.at("shop", timeout=PATIENCE), method)()
    await until(lambda: log, [line])
    await landing[0]


@rigged
async def test_late_end_of_a_run_wakes_its_parent_and_frees_its_place(rig):
    _, parent, child, go = declare(rig.app, log := [])
    await rig.start(tapped=True)
    await parent.at("parent", timeout=PATIENCE).start(None)
    await until(lambda: log, ["child"])
    await child.at("next", timeout=PATIENCE).start(None)
    landing = land_late(rig.store, "Child", b"child", "message")
    go.set()
    await until(lambda: sorted(log), ["child", "next", "parent"])
    await landing[0]
