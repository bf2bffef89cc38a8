"""The code of a run may see an outcome before its commit, but nothing follows from it until then."""

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import in_world
from app.support.fault_rig import PATIENCE, TappedStore
from quorate import Indeterminate, RequestTimeout

pytestmark = pytest.mark.portable

log = q.logger("tests.early")


async def hold_outcome(world, script, **failure):
    """Start a run, and let its step "gate" end. Returns the run, and the gate at which the next commit waits."""
    run = await world.start(script)
    await world.gates["gate"].reached()
    store = world.rig.running.store
    tapped = TappedStore(type("Plain", (), {"commit": staticmethod(store.commit)})())
    store.commit, held = tapped.commit, tapped.hold_next_commit(**failure)
    world.gates["gate"].open()
    await held.reached()
    return run, held


@in_world
async def test_no_step_starts_and_no_line_is_logged_before_the_commit(world, caplog):
    async def script(self, input):
        items = [await self.do("gate")]
        log.warning("%d%% of %s", 100, items)
        items.append("later")
        await self.do("next")

    run, held = await hold_outcome(world, script)
    assert (world.log, caplog.messages) == (["gate"], [])
    held.open()
    await run.result(timeout=PATIENCE)
    assert (world.log, caplog.messages) == (["gate", "next"], ["Flow 'run': 100% of ['GATE']"])


@in_world
async def test_no_result_appears_before_the_commit_that_the_end_shares(world, caplog):
    async def script(self, input):
        result = await self.do("gate")
        log.warning("got %s", result)
        return result

    run, held = await hold_outcome(world, script)
    with pytest.raises(RequestTimeout):
        await run.result(timeout=0.05)
    assert not caplog.messages
    held.open()
    assert await run.result(timeout=PATIENCE) == "GATE"
    await world.rig.settle()
    assert caplog.messages == ["Flow 'run': got GATE"]
    assert [(step.name, step.position) for step in (await world.control.report("Flow", "run")).steps] == [("do", 1)]


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("is_last", [False, True])
@in_world
async def test_commit_in_doubt_does_not_repeat_the_step(world, caplog, is_last, is_stored):
    async def script(self, input):
        await self.do("gate")
        log.warning("passed")
        return "end" if is_last else await self.do("end")

    run, held = await hold_outcome(world, script, error=Indeterminate("no answer"), is_stored=is_stored)
    held.open()
    await world.rig.clock.advance(60)
    assert (await run.result(timeout=PATIENCE)).lower() == "end"
    assert world.log.count("gate") == 1
    assert caplog.messages.count("Flow 'run': passed") <= 1


@in_world
async def test_outcome_before_a_bug_is_stored(world):
    async def script(self, input):
        return await self.do("first") + suffix

    suffix = 1
    run = await world.run(script)
    await world.assert_stuck(run, "TypeError")
    suffix = "!"
    await run.resume()
    assert (await run.result(timeout=PATIENCE), world.log) == ("FIRST!", ["first"])


@in_world
async def test_outcome_is_stored_if_the_key_is_deactivated_just_before_the_end(world, monkeypatch, driver_class):
    def deactivate_first(self):
        monkeypatch.undo()
        world.rig.running.host._deactivate(self._activation, "idle")
        self._engine.schedule(self)

    monkeypatch.setattr(driver_class, "_take_turn", deactivate_first)
    run = await world.run(lambda self, input: self.do("only"))
    await world.rig.clock.advance(60)
    assert (await run.result(timeout=PATIENCE), world.log) == ("ONLY", ["only"])
