"""While all ids are new, execute() starts a run without a load. An id that exists must get its usual answer."""

import asyncio

import pytest

from app.support.apps.scripted_workflow_app import in_world
from app.support.fault_rig import PATIENCE, Gate, until
from quorate import Indeterminate, InvalidArgument, LimitExceeded
from quorate.app.core import _core
from quorate.app.model.extensions import Observer

NEW_KEYS = 2


@pytest.fixture(autouse=True)
def early_guesses(monkeypatch):
    monkeypatch.setattr(_core, "NEW_KEYS_MIN", NEW_KEYS)


async def start(world, id, input=1):
    world.scripts.setdefault(id, lambda self, input: self.do(id))
    await (run := world.Flow.at(id, timeout=PATIENCE))._call("execute", input)  # its first request
    return run


async def prepare(world):
    """Leave the inactive run "old", and a worker that takes the next id for new. Returns the keys that it loads."""
    for id in "old", "other":
        await start(world, id)
    await world.rig.settle()
    host, store = world.rig.running.host, world.rig.running.store
    await until(lambda: all([activation.end_if_idle() for activation in host.activations()]))  # noqa: C419
    loads, load = [], store.load
    store.load = lambda address: loads.append(address.key.decode()) or load(address)
    world.log.clear()
    return loads


def replace_next_commit(world, function):
    def once(changes):
        del store.commit
        return function(lambda: store.commit(changes))

    store = world.rig.running.store
    store.commit = once


@in_world
async def test_new_id_needs_no_load(world):
    loads = await prepare(world)
    run = await start(world, "new")
    assert loads == []
    assert (await run.result(timeout=PATIENCE), world.log) == ("NEW", ["new"])


@in_world
async def test_repeated_start_runs_nothing_again_and_doubles_the_wait_for_the_next_guess(world):
    loads = await prepare(world)
    run = await start(world, "old")
    assert (await run.result(timeout=PATIENCE), world.log) == ("OLD", [])
    ids = [str(number) for number in range(2 * NEW_KEYS + 1)]
    for id in ids:
        await start(world, id)
    assert [id for id in loads if id in ids] == ids[:-1]


@in_world
async def test_repeated_start_with_another_input_is_refused_beside_new_ones(world):
    await prepare(world)
    *new, old = await asyncio.gather(*(start(world, id, 2) for id in [*"abc", "old"]), return_exceptions=True)
    assert (type(old), "another input" in str(old)) == (InvalidArgument, True)
    assert ([await run.result(timeout=PATIENCE) for run in new], sorted(world.log)) == ([*"ABC"], [*"abc"])


@in_world
async def test_waiting_run_survives_a_repeated_start(world):
    async def script(self, input):
        return await self.do("first"), await self.sleep(60)

    world.scripts["old"] = script
    await prepare(world)
    run = await start(world, "old")
    await world.rig.clock.advance(61)
    assert (await run.result(timeout=PATIENCE), world.log) == (["FIRST", None], [])


@in_world
async def test_nothing_else_sees_the_guess(world):
    async def hold(commit):
        await gate.wait()
        return await commit()

    await prepare(world)
    gate, run = Gate(), world.Flow.at("old", timeout=PATIENCE)
    replace_next_commit(world, hold)
    starting = asyncio.ensure_future(start(world, "old"))
    await gate.reached()
    [activation] = world.rig.running.host.activations()
    key = activation.owned.open(b"old")
    others = [asyncio.ensure_future(one) for one in (key.load(), run.status(), run.result(timeout=PATIENCE))]
    await until(lambda: len(activation.waiting), 2)
    assert not any(one.done() for one in others)
    gate.open()
    _, status, result, _ = await asyncio.gather(*others, starting)
    key.close()
    assert (status.status, result, len(key.committed.journal), world.log) == ("completed", "OLD", 3, [])


@pytest.mark.parametrize(("id", "trouble"), [("old", "full"), ("old", "lost"), ("new", "lost"), ("new", "unanswered")])
@in_world
async def test_start_takes_effect_once_if_the_commit_of_a_guess_fails(world, id, trouble):
    async def fail(commit):
        if trouble == "unanswered":
            await commit()
        raise (LimitExceeded if trouble == "full" else Indeterminate)(trouble)

    await prepare(world)
    replace_next_commit(world, fail)
    run = await start(world, id)
    await world.rig.clock.advance(5)
    assert (await run.result(timeout=PATIENCE), world.log) == (id.upper(), ["new"] * (id == "new"))


@in_world
async def test_start_that_raises_leaves_no_guess_behind(world):
    await prepare(world)
    with pytest.raises(InvalidArgument, match="another input"):
        await start(world, "old", "x" * 1_000_000)
    assert await world.Flow.at("old").result(timeout=PATIENCE) == "OLD"


@pytest.mark.parametrize("id", ["old", "new"])
@in_world
async def test_start_that_pauses_is_repeated_with_a_load(world, monkeypatch, driver_class, id):
    async def pause_first(*arguments):
        await asyncio.sleep(0)
        return await store_start(*arguments)

    loads, store_start = await prepare(world), driver_class.request
    monkeypatch.setattr(driver_class, "request", pause_first)
    run = await start(world, id)
    assert id in loads
    assert (await run.result(timeout=PATIENCE), world.log) == (id.upper(), ["new"] * (id == "new"))


@in_world
async def test_plain_start_and_observed_apps_always_load(world):
    loads = await prepare(world)
    for id in "abcd":
        await world.start(lambda self, input: self.do("step"), id)
    world.Flow.__quorate__.extensions.observers.append(Observer())
    await start(world, "observed")
    assert loads == [*"abcd", "observed"]
