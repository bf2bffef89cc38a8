"""A stuck or failed run can be repaired."""

import asyncio

import msgspec
import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, Declined, Payment, in_world
from app.support.fault_rig import PATIENCE, until
from quorate import InvalidArgument
from quorate.app.workflows.journal.records import restore_error
from quorate.app.workflows.replay import replay
from quorate.errors import NoSuchRun, RunEnded

pytestmark = pytest.mark.portable


async def fail(world, script, **failures):
    """Return a run that has failed because these steps and calls have used up their attempts."""
    world.failures.update(failures)
    run = await world.run(script)
    await world.rig.clock.advance(100)
    assert await world.status_of(run) == "failed"
    world.log.clear()
    return run


@in_world
async def test_failed_run_continues_at_its_step_with_the_same_id_and_is_not_erased(world):
    async def script(self, input):
        return [await self.do("first"), await self.do("broken"), await self.go.wait()]

    run = await fail(world, script, broken=5)
    await run.resume()
    await world.rig.clock.advance(3 * DAY)
    await run.signal(world.Flow.go, "go")
    assert await run.result(timeout=PATIENCE) == ["FIRST", "BROKEN", "go"]
    assert (world.log, len(set(world.ids))) == (["broken"] * 3, 2)
    assert [(one.status, one.position) for one in (await world.control.report("Flow", "run")).repairs] == [
        ("failed", 2)
    ]
    await world.rig.clock.advance(2 * DAY)
    with pytest.raises(NoSuchRun):
        await run.status()


@pytest.mark.parametrize("is_of_old_release", [False, True])
@in_world
async def test_steps_that_failed_together_or_were_canceled_get_fresh_attempts(world, is_of_old_release, monkeypatch):
    async def script(self, input):
        with pytest.raises(q.StepFailed):
            await self.do("broken")
        await self.do("between")
        return await asyncio.gather(self.do("broken"), self.do("broken"), self.do("fine"), self.insist("later"))

    async def later(self):
        if "resumed" not in world.log:
            raise q.RetryAfter(DAY)

    def restore_without_position(error, exceptions):
        return restore_error(msgspec.structs.replace(error, position=0), exceptions)

    if is_of_old_release:
        monkeypatch.setattr(replay, "restore_error", restore_without_position)
    world.scripts["later"] = later
    run = await fail(world, script, broken=9)
    world.log.append("resumed")
    await run.resume()
    assert await run.result(timeout=PATIENCE) == ["BROKEN", "BROKEN", "FINE", None]
    assert world.log == ["resumed", "broken", "broken"]


@in_world
async def test_skipped_call_gets_a_new_id_and_a_clean_up_runs_again(world):
    async def script(self, input):
        try:
            return await world.Stock.at("x").add(1, "broken")
        finally:
            await world.Stock.at("clean-ups").add(1)

    run = await fail(world, script, broken=3)
    await run.resume()
    assert await run.result(timeout=PATIENCE) == 1
    assert (await world.Stock.at("x").total(), await world.Stock.at("clean-ups").total()) == (1, 2)


@in_world
async def test_branch_that_went_on_beside_the_failure_is_not_repeated(world):
    async def branch(self):
        await self.sleep(60)
        return await self.do("late")

    async def script(self, input):
        results = await asyncio.gather(self.do("broken"), branch(self), return_exceptions=True)
        if isinstance(results[0], Exception):
            raise results[0]
        return results

    run = await fail(world, script, broken=3)
    await run.resume()
    assert (await run.result(timeout=PATIENCE), world.log) == (["BROKEN", "LATE"], ["broken"])


@in_world
async def test_parent_keeps_the_failure_that_it_has_received(world):
    async def parent(self, input):
        await world.Flow.at("child").start(None)
        await world.Flow.at("child").result()

    world.scripts["child"] = lambda self, input: self.do("broken")
    run, child = await fail(world, parent, broken=3), world.Flow.at("child")
    await child.resume()
    assert await child.result(timeout=PATIENCE) == "BROKEN"
    assert await world.status_of(run) == "failed"
    with pytest.raises(q.StepFailed):
        await run.result()


@in_world
async def test_resume_says_why_it_is_refused(world):
    async def undone(self, input):
        self.on_failure(self.do, "undo")
        await self.do("first")
        await self.do("broken")

    run = await fail(world, undone, broken=3)
    for from_step in None, 2:
        with pytest.raises(InvalidArgument, match="has run a compensation"):
            await run.resume(from_step=from_step)
    declined = await world.run(lambda self, input: self.do("decline"), "declined")
    with pytest.raises(InvalidArgument, match="has failed with Declined"):
        await declined.resume()
    with pytest.raises(InvalidArgument, match="expected a position from 1 to 2"):
        await declined.resume(from_step=3)
    for from_step in 0, -1, "1", 1.0, True:
        with pytest.raises(InvalidArgument, match="invalid from_step"):
            await declined.resume(from_step=from_step)
    with pytest.raises(InvalidArgument, match="is not stuck"):
        await (await world.run(lambda self, input: self.go.wait(), "waiting")).resume(from_step=1)
    with pytest.raises(RunEnded):
        await (await world.run(lambda self, input: self.do("fine"), "completed")).resume()
    with pytest.raises(NoSuchRun):
        await world.Flow.at("unknown").resume()
    with pytest.raises(Declined):
        await declined.result()
    world.log.clear()
    await run.resume(from_step=1)
    assert (await run.result(timeout=PATIENCE), world.log) == (None, ["first", "broken"])


@in_world
async def test_resume_from_a_step_repeats_effects_under_new_ids_and_returns_signals(world):
    def script_with(ending):
        async def script(self, input):
            await self.do("kept")
            await world.Flow.at("child").start(None)
            payments = [(await self.paid.wait()).id for _ in range(2)]
            await self.do("again")
            total = await world.Stock.at("x").add(1)
            return [payments, total, await world.Flow.at("child").result(), (await ending(self)).id]

        return script

    world.scripts["child"] = lambda self, input: self.do("child")
    run = await world.run(script_with(None))
    for id in "abc":
        await run.signal(world.Flow.paid, Payment(id))
    await world.assert_stuck(run, "not callable")
    world.scripts["run"] = script_with(lambda self: self.paid.wait())
    await run.resume(from_step=2)
    assert await run.result(timeout=PATIENCE) == [["a", "b"], 2, "CHILD", "c"]
    assert (world.log, len(set(world.ids))) == (["kept", "child", "again", "again"], 4)


@in_world
async def test_delivered_cancel_becomes_pending_again(world):
    async def script(self, input):
        await self.do("first")
        try:
            await self.go.wait()
        except q.Canceled:
            raise KeyError from None

    async def mended(self, input):
        await self.do("first")
        await self.go.wait()

    run = await world.run(script)
    await run.cancel()
    await world.assert_stuck(run, "KeyError")
    world.scripts["run"] = mended
    await run.resume(from_step=2)
    with pytest.raises(q.Canceled):
        await run.result(timeout=PATIENCE)


@pytest.mark.parametrize("commits", [0, 1, 2])
@in_world(workers=1)
async def test_repair_of_a_long_journal_goes_on_after_a_crash(world, commits, monkeypatch, driver_class):
    async def script(self, input):
        values = [await self.go.wait() for _ in range(20)]
        await asyncio.gather(*(self.do("step", number) for number in range(40)))
        return values if is_mended else {}["bug"]

    def take_turn(driver):
        if driver.run.phase == "repairing" and "held" not in rewrites:
            rewrites.append("held" if len(rewrites) == commits else "done")
            if "held" in rewrites:
                driver._wants_turn = False
                return None
        return real_take_turn(driver)

    is_mended, rewrites, real_take_turn = False, [], driver_class._take_turn
    monkeypatch.setattr(driver_class, "_take_turn", take_turn)
    monkeypatch.setattr("quorate.app.core._core.OTHER_ENTRIES", world.rig.running.store.entries_max - 40)
    run = await world.run(script)
    for number in range(20):
        await run.signal(world.Flow.go, number)
    await world.assert_stuck(run, "KeyError")
    is_mended = True
    await run.resume(from_step=2)
    await until(lambda: "held" in rewrites)
    await world.rig.kill(world.rig.running)
    await world.rig.start_worker()
    assert await run.result(timeout=PATIENCE) == list(range(20))
    assert len(world.ids) == len(set(world.ids)) == 80


@pytest.mark.parametrize("from_step", [None, 1])
@in_world
async def test_resumed_run_gets_the_result_of_a_child_that_ended_while_it_was_failed(world, from_step):
    async def parent(self, input):
        await world.Flow.at("child").start(None)
        await self.do("broken")
        return await world.Flow.at("child").result()

    world.scripts["child"] = lambda self, input: self.go.wait()
    run = await fail(world, parent, broken=3)
    await world.Flow.at("child").signal(world.Flow.go, "late")
    await world.rig.settle()
    assert await world.status_of(run) == "failed"
    await run.resume(from_step=from_step)
    await world.rig.settle()
    assert await world.status_of(run) == "completed"
    assert await run.result(timeout=PATIENCE) == "late"


@in_world
async def test_patch_in_the_handler_of_a_failure_does_not_hold_up_the_resumed_run(world):
    async def script(self, input):
        await self.do("first")
        try:
            return await self.do("broken")
        except q.StepFailed:
            if self.patched("alert"):
                await self.do("alert")
            raise

    run = await fail(world, script, broken=3)
    await run.resume()
    await world.rig.settle()
    assert (await world.status_of(run), world.log) == ("completed", ["broken"])


@in_world
async def test_run_that_restarts_after_a_repair_starts_its_child_again(world):
    async def script(self, is_second):
        await world.Flow.at("child").start(None)
        result = await world.Flow.at("child").result()
        if not is_second:
            await self.do("broken")
            await self.sleep(3 * DAY)  # the child is erased
            self.restart(True)
        return result

    world.scripts["child"] = lambda self, input: self.do("child")
    run = await fail(world, script, broken=3)
    await run.resume(from_step=1)
    await world.rig.clock.advance(3.5 * DAY)
    assert (await world.status_of(run), world.log) == ("completed", ["broken", "child"])


@in_world(workers=1)
async def test_repair_is_carried_out_if_a_new_owner_has_just_loaded_the_stuck_run(world, monkeypatch, driver_class):
    async def script(self, input):
        await self.do("first")
        return results[len(world.log)]

    async def commit_later(self):
        await world.gates["commit"].wait()
        await self._queue_for_turn()

    def take_turn_later(self):
        monkeypatch.undo()
        self._wants_turn = False
        self._start_task(commit_later(self))

    results = {2: "repaired"}
    run = await world.run(script)
    await world.assert_stuck(run, "KeyError")
    monkeypatch.setattr(driver_class, "_take_turn", take_turn_later)
    await world.rig.kill(world.rig.running)
    starting = asyncio.ensure_future(world.rig.start_worker())
    await world.gates["commit"].reached()
    await run.resume(from_step=1)
    world.gates["commit"].open()
    await starting
    await world.rig.settle()
    assert (await world.status_of(run), world.log) == ("completed", ["first", "first"])


@in_world
async def test_compensation_that_gave_up_at_its_first_attempt_counts_as_run(world):
    async def undo(self):
        if world.log.count("decline") == 1:
            raise q.GiveUp("only half of it was undone")

    async def script(self, input):
        await self.do("first")
        self.on_failure(self.evaluate, "undo")
        await self.do("decline")

    world.scripts["undo"] = undo
    run = await world.run(script)
    await world.assert_stuck(run, "only half")
    with pytest.raises(InvalidArgument, match="has run a compensation"):
        await run.resume(from_step=2)
    await run.resume(from_step=1)
    with pytest.raises(Declined):
        await run.result(timeout=PATIENCE)


@pytest.mark.parametrize("steps_before", [0, 1])
@in_world
async def test_wait_that_has_timed_out_gets_its_whole_time_again(world, steps_before):
    async def script(self, input):
        for _ in range(steps_before):
            await self.do("charge")
        return await self.go.wait(timeout=50)

    run = await fail(world, script)
    await run.resume(from_step=steps_before + 1)
    await world.rig.clock.advance(49)
    await world.rig.crash(run)
    await run.signal(world.Flow.go, "late")
    assert (await run.result(timeout=PATIENCE), world.log) == ("late", [])


@in_world
async def test_failure_that_the_run_has_handled_keeps_its_fallback(world):
    async def branch(self):
        await self.sleep(5)
        try:
            return await self.do("primary")
        except q.StepFailed:
            return await self.do("fallback")

    async def script(self, input):
        results = await asyncio.gather(self.do("broken"), branch(self), return_exceptions=True)
        if isinstance(results[0], Exception):
            raise results[0]
        return results

    run = await fail(world, script, broken=3, primary=100)
    await run.resume()
    assert (await run.result(timeout=PATIENCE), world.log) == (["BROKEN", "FALLBACK"], ["broken"])


@in_world
async def test_steps_that_failed_together_before_a_clean_up_are_all_tried_again(world):
    async def script(self, input):
        try:
            return await asyncio.gather(self.do("first"), self.do("second"))
        finally:
            await self.do("close")

    run = await fail(world, script, first=3, second=3)
    await run.resume()
    assert await run.result(timeout=PATIENCE) == ["FIRST", "SECOND"]
    assert sorted(world.log) == ["close", "first", "second"]


@in_world
async def test_waiting_run_is_repaired_only_if_it_would_be_stuck(world):
    async def script(self, input):
        for name in steps:
            await self.do(name)
        return await self.go.wait()

    steps = ["charge"]
    run = await world.run(script)
    with pytest.raises(InvalidArgument, match="is not stuck"):
        await run.resume(from_step=1)
    steps = ["screen", "charge"]
    await run.resume(from_step=1)
    await run.signal(world.Flow.go, "go")
    assert (await run.result(timeout=PATIENCE), world.log) == ("go", ["charge", "screen", "charge"])
