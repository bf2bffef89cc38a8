"""What a run costs in requests, tasks, commits, rows and memory, from its start to its erasure."""

import asyncio
import itertools
import sys
import time
import tracemalloc

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, Declined, Payment, count_rows, in_world, wait_for_payment
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.stored_rows import rows
from quorate import CallFailed, InvalidArgument, RequestTimeout
from quorate.app.core import _core
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.wire import Call
from quorate.app.workflows.journal import reading, retention
from quorate.app.workflows.operations import answers
from quorate.testing import replay

pytestmark = pytest.mark.portable


async def three_steps(self, input):
    return [await self.do("a"), await self.do("b"), await self.do("c")]


def tap_commits(world):
    store = world.rig.running.store
    commits, commit = [], store.commit
    store.commit = lambda one: commits.append(one) or commit(one)
    return commits


def requests_of(world, name="Flow"):
    return world.rig.running.host.environment.problems.outcomes[name].total


async def wake_late(world, run, seconds):
    """Let time pass in which no timer fires, as in an outage."""
    worker = world.rig.running
    world.rig.clock._now += seconds
    worker.engine.dispatcher.scheduler.own(worker.host.owned["Flow", run.slot])
    await world.rig.settle()


@pytest.fixture
def patient_answers(monkeypatch):
    monkeypatch.setattr(answers, "HOLD_SECONDS", PATIENCE)


# execute


@in_world
async def test_execute_takes_one_request_and_one_commit_more_than_its_steps(world, patient_answers, monkeypatch):
    monkeypatch.setattr(answers, "DEACTIVATION_DELAY_SECONDS", DAY)  # so a run leaves memory only by its answer
    world.Flow.__quorate__.passivate = DAY
    await world.run(three_steps, "first")
    commits, before, world.scripts["run"] = tap_commits(world), requests_of(world), three_steps
    assert await world.Flow.at("run", timeout=PATIENCE).execute(None) == ["A", "B", "C"]
    assert (requests_of(world) - before, len(commits)) == (1, 4)
    await until(lambda: [activation.key for activation in world.rig.running.host.activations()], [b"first"])


@in_world
async def test_quick_child_makes_its_parent_replay_nothing_and_read_no_rows(world, patient_answers, monkeypatch):
    async def parent(self, input):
        executions.append(self.id)
        return await world.Flow.at("child").execute(None)

    await world.run(three_steps, "first")
    executions, world.scripts["parent"], world.scripts["child"] = [], parent, three_steps
    monkeypatch.setattr(world.rig.running.store, "scan", lambda *rows: pytest.fail(f"it has read {rows}"))
    assert await world.Flow.at("parent", timeout=PATIENCE).execute(None) == ["A", "B", "C"]
    monkeypatch.undo()
    assert executions == ["parent"]


@in_world
async def test_child_is_erased_by_one_commit_that_leaves_only_the_remnant_of_its_start(world):
    async def parent(self, input):
        return await world.Flow.at("child").execute({"secret": "word"})

    world.scripts["parent"], world.scripts["child"] = parent, three_steps
    world.Flow.__quorate__.cls.__quorate_program__.retention = 600
    await world.Flow.at("parent", timeout=PATIENCE).execute(None)
    await world.rig.clock.advance(599)
    commits = tap_commits(world)
    await world.rig.clock.advance(2)
    [erasure] = [commit for commit in commits if commit.address.key == b"child" and commit.head is not None]
    assert (erasure.head, [entry for entry in erasure.entries if entry.value is not None]) == (b"", [])
    [remnant] = await world.rig.running.store.scan(erasure.address, "result", b"", b"\xff", 10)
    assert b"secret" not in remnant.value
    await world.rig.clock.advance(DAY)
    assert not await rows(world.rig.running)


@in_world
async def test_run_leaves_memory_soon_after_its_end_although_nobody_waits_for_it(world):
    world.Flow.__quorate__.passivate, world.scripts["run"] = DAY, three_steps
    await world.Flow.at("run", timeout=PATIENCE).start(None)
    await until(world.rig.running.host.activations, [])
    assert await world.Flow.at("run", timeout=PATIENCE).result() == ["A", "B", "C"]


@in_world
async def test_late_copy_of_the_result_of_a_child_changes_nothing(world):
    async def parent(self, input):
        return [await world.Flow.at("child").execute(None), await wait_for_payment(self, input)]

    world.scripts["child"], commits = three_steps, tap_commits(world)
    run = await world.run(parent)
    entries = [entry for commit in commits for entry in commit.entries]
    [sent] = [entry.value for entry in entries if entry.kind == "message" and entry.value is not None]
    assert not [entry for entry in entries if entry.kind == "received" and entry.value is not None]
    message = msgspec.msgpack.decode(sent, type=StoredMessage)
    await run._call(message.method, *run.definition.methods[message.method].decode_arguments(message.arguments))
    await run.signal(world.Flow.paid, Payment("p"))
    assert (await run.result(timeout=PATIENCE), world.log) == ([["A", "B", "C"], "p"], ["a", "b", "c"])


@in_world
async def test_usual_run_starts_no_task(world, patient_answers, monkeypatch, driver_class):
    await world.run(three_steps, "first")
    started, world.scripts["run"] = [], three_steps
    monkeypatch.setattr(driver_class, "_start_task", lambda driver, work: started.append(work))
    assert await world.Flow.at("run", timeout=PATIENCE).execute(None) == ["A", "B", "C"]
    assert not started


@in_world
async def test_run_has_its_own_hooks_for_generators_and_restores_those_of_the_worker(world):
    async def script(self, input):
        await self.do("a")
        inside.append(sys.get_asyncgen_hooks())

    before, inside = sys.get_asyncgen_hooks(), []
    await world.run(script)
    assert (sys.get_asyncgen_hooks(), inside[0].firstiter) == (before, None)
    assert inside[0].finalizer not in (None, before.finalizer)


@in_world
async def test_repeated_execute_returns_the_same_outcome_and_refuses_another_input(world):
    world.scripts.update(run=three_steps, failing=lambda self, input: self.do("decline"))
    run = world.Flow.at("run", timeout=PATIENCE)
    assert await asyncio.gather(run.execute(1), run.execute(1)) == [await run.execute(1)] * 2
    with pytest.raises(InvalidArgument, match="another input"):
        await run.execute(2)
    for _ in range(2):
        with pytest.raises(Declined):
            await world.Flow.at("failing", timeout=PATIENCE).execute(None)
    assert world.log == ["a", "b", "c", "decline"]


@pytest.mark.parametrize("trouble", ["wait", "crash", "kill", "stop", "slow"])
@in_world(workers=2)
async def test_execute_returns_the_result_of_a_run_that_leaves_its_driver(world, trouble, monkeypatch):
    async def script(self, input):
        return await wait_for_payment(self, input) if trouble == "wait" else await self.do("gate")

    monkeypatch.setattr(answers, "HOLD_SECONDS", 0.01 if trouble == "slow" else PATIENCE)
    world.scripts["run"], run = script, world.Flow.at("run", timeout=PATIENCE)
    result = asyncio.ensure_future(run.execute(None))
    if trouble == "wait":
        await until(lambda: any(worker.host.activations() for worker in world.rig.workers))
        await run.signal(world.Flow.paid, Payment("GATE"))
    else:
        await world.gates["gate"].reached()
        owner = world.rig.worker_of(run)
        if trouble == "stop":
            world.rig.workers.remove(owner)
            stopping = asyncio.ensure_future(owner.__aexit__(None, None, None))
            await until(lambda: not owner.host.owned)
        elif trouble == "slow":
            await until(lambda: owner.host.activations()[0].streams, 2)  # the caller has asked for the result
        else:
            await (world.rig.crash(run) if trouble == "crash" else world.rig.kill(owner))
        world.gates["gate"].open()
    assert await asyncio.wait_for(result, PATIENCE) == "GATE"
    if trouble == "stop":
        await stopping


@in_world
async def test_execute_times_out_while_the_run_goes_on(world):
    world.scripts["run"], run = wait_for_payment, world.Flow.at("run", timeout=PATIENCE)
    for seconds in 0, 1.01:
        with pytest.raises(RequestTimeout, match="still running"):
            await run.execute(None, timeout=seconds)
    await run.signal(world.Flow.paid, Payment("p"))
    assert await run.execute(None) == "p"


@pytest.mark.usefixtures("attempts_end_with_sessions")
@in_world
async def test_execute_does_not_answer_with_an_outcome_whose_commit_fails(world, patient_answers):
    def fail_at_end(one):
        if not failed and any(entry.name.startswith(b"~") for entry in one.entries):
            failed.append(one)
            raise ConnectionError("lost")
        return commit(one)

    results, failed, store = iter(["lost", "stored"]), [], world.rig.running.store
    commit, store.commit = store.commit, fail_at_end

    async def next_result(self):
        return next(results)

    world.scripts.update(run=lambda self, input: self.evaluate("step"), step=next_result)
    result = asyncio.ensure_future(world.Flow.at("run", timeout=PATIENCE).execute(None))
    await until(lambda: bool(failed))
    await world.rig.clock.advance(60)
    assert await asyncio.wait_for(result, PATIENCE) == "stored"


@in_world
async def test_run_executes_a_child_once(world):
    world.scripts["child"] = three_steps
    run = await world.run(lambda self, input: world.Flow.at("child").execute(None))
    assert (await run.result(timeout=PATIENCE), world.log) == (["A", "B", "C"], ["a", "b", "c"])


@in_world
async def test_middleware_sees_execute_as_start_and_result(world):
    @world.app.middleware
    async def note(call, proceed):
        seen.append(call.method)
        return await proceed()

    seen, world.scripts["run"] = [], lambda self, input: self.do("a")
    assert await world.Flow.at("run", timeout=PATIENCE).execute(None) == "A"
    assert sorted(seen) == ["do", "result", "start"]


# The stored form


@pytest.mark.own_store
@in_event_loop
async def test_ended_run_of_three_small_steps_keeps_three_rows_and_600_bytes(monkeypatch):
    # The rows hold the steps' durations, so with the real clock they would be longer on a slow machine.
    readings = itertools.count()
    monkeypatch.setattr(time, "time", lambda: 1_800_000_123.456789 + next(readings) / 2**16)
    app = q.App("runs")

    @app.workflow
    class Count(q.Workflow[int, int]):
        async def run(self, steps: int) -> int:
            total = 0
            for _ in range(steps):
                total = await self.add(total)
            return total

        @q.step
        async def add(self, total: int) -> int:
            return total + 1

    async with quorate.aio.local() as client, app.run(client) as worker:
        await until(lambda: bool(worker.host.storage.indexers["Count"].written))
        assert await Count.at("0123456789abcdef", timeout=PATIENCE).execute(3) == 3
        rows = [row for row in await client.range() if b"0123456789abcdef" in row.key]
    assert len(rows) == 3
    assert sum(len(row.key) + len(row.value) for row in rows) <= 600


@pytest.mark.parametrize("bytes_max", [0, 150, _core.SHORT_JOURNAL_BYTES_MAX])
@in_world(replay=True)
async def test_journal_reads_the_same_from_the_head_and_from_rows(world, bytes_max, monkeypatch):
    async def script(self, input):
        await self.in_thread()
        await self.do("a", {"n": 1})
        await self.limited("b")
        await asyncio.gather(self.do("c"), self.do("d"))
        await self.sleep(60)
        return await self.do("flaky")

    monkeypatch.setattr(_core, "SHORT_JOURNAL_BYTES_MAX", bytes_max)
    world.failures["flaky"] = 1
    run = await world.run(script, input={"order": 17})
    await world.rig.clock.advance(120)
    report = await world.control.report("Flow", "run")
    assert (report.input, report.result) == ({"order": 17}, "FLAKY")
    assert [(step.name, step.attempts, step.arguments) for step in report.steps] == [
        ("in_thread", 1, []), ("do", 1, ["a", {"n": 1}]), ("limited", 1, ["b"]), ("do", 1, ["c", None]),
        ("do", 1, ["d", None]), ("sleep", 0, None), ("do", 2, ["flaky", None]),
    ]  # fmt: skip
    first = script.__code__.co_firstlineno
    assert [step.line for step in report.steps] == [f"test_run_costs.py:{first + n}" for n in (1, 2, 3, 4, 4, 5, 6)]
    await replay(world.Flow, await world.rig.journal(run))


# Erasure


@pytest.mark.parametrize("steps", [3, 80, 300])
@in_world
async def test_ended_runs_are_erased_in_batches_without_an_activation(world, steps, monkeypatch):
    async def script(self, input):
        await asyncio.gather(*(self.do("a") for _ in range(steps)))

    monkeypatch.setattr(retention, "RUNS_PER_BATCH", 4)
    before, host = await count_rows(world), world.rig.running.host
    for number in range(12):
        await world.run(script, f"run {number}")
    for activation in host.activations():
        activation.end_if_idle()
    await until(host.activations, [])
    monkeypatch.setattr(type(host), "_activate", None)
    commits = tap_commits(world)
    await world.rig.clock.advance(DAY - 1)
    assert commits == []
    await world.rig.clock.advance(1)
    assert await count_rows(world) == before
    assert len(commits) == 12 or steps > 3
    assert [status async for status in world.app.runs(world.Flow)] == []


@in_world
async def test_resumed_run_is_kept_until_its_retention_has_passed_again(world):
    world.failures["a"] = 3
    run = await world.run(lambda self, input: self.do("a"))
    await world.rig.clock.advance(DAY / 2)
    assert await world.status_of(run) == "failed"
    await run.resume()
    await world.rig.clock.advance(DAY - 1)
    assert await world.status_of(run) == "completed"
    await world.rig.clock.advance(1)
    with pytest.raises(q.NoSuchRun):
        await run.status()


@in_world(workers=2)
async def test_next_owner_erases_the_runs_of_a_dead_worker_after_a_raised_retention(world):
    run = await world.run(three_steps)
    await world.rig.kill(world.rig.worker_of(run))
    world.Flow.__quorate__.cls.__quorate_program__.retention = 2 * DAY
    await world.rig.clock.advance(2 * DAY - 1)
    assert await world.status_of(run) == "completed"
    await world.rig.clock.advance(1)
    with pytest.raises(q.NoSuchRun):
        await run.status()


@in_world
async def test_late_copy_of_a_start_does_not_start_an_erased_run_again(world):
    def send_copy():
        call = Call(0, method.path, run.key, run.slot, 0, 3 * DAY, b"\x91\xc0", idempotency_key=("slow", 1, 1))
        return asyncio.wait_for(world.rig.running.caller.send(run, method, call), PATIENCE)

    world.scripts["run"], run, before = three_steps, world.Flow.at("run", timeout=PATIENCE), await count_rows(world)
    method = run.definition.methods["start"]
    await send_copy()
    await world.rig.clock.advance(DAY)
    with pytest.raises(CallFailed, match="erased"):
        await send_copy()
    assert world.log == ["a", "b", "c"]
    await world.rig.clock.advance(3 * DAY)
    assert await count_rows(world) == before


@in_world
async def test_run_whose_caller_has_gone_on_leaves_no_remnant(world):
    world.scripts.update(first=three_steps, second=wait_for_payment)
    await world.Flow.at("first", timeout=3 * DAY).execute(None)
    await world.Flow.at("second", timeout=PATIENCE).start(None)
    await world.rig.clock.advance(DAY)
    assert await world.rig.running.store.keys("Flow", b"", 10) == [b"second"]


@in_world
async def test_key_of_a_signal_is_not_taken_for_a_repetition_in_the_next_run_with_that_id(world):
    world.Flow.__quorate__.cls.__quorate_program__.retention = 3600.0
    run = await world.run(wait_for_payment)
    await run.signal(world.Flow.paid, Payment("first"), idempotency_key="k")
    await world.rig.clock.advance(3600)
    await world.run(wait_for_payment)
    await run.signal(world.Flow.paid, Payment("first"), idempotency_key="k")
    assert await run.result(timeout=PATIENCE) == "first"


# Large runs


@pytest.mark.parametrize("kind", ["sleep", "timer", "child"])
@in_world
async def test_waits_that_end_together_share_commits(world, kind):
    async def script(self, input):
        if kind == "child":
            await asyncio.gather(*(world.Flow.at(f"child {number}").start(None) for number in range(count)))
            await self.sleep(60)
        wait = {"sleep": self.sleep, "timer": asyncio.sleep}.get(kind)
        waits = (wait(60) if wait else world.Flow.at(f"child {number}").result() for number in range(count))
        return len(await asyncio.gather(*waits))

    count = 100 if kind == "child" else 1000
    world.scripts.update({f"child {number}": lambda self, input: self.do("a") for number in range(count)})
    run, commits = await world.run(script), tap_commits(world)
    await world.rig.clock.advance(60)
    assert await run.result(timeout=PATIENCE) == count
    assert len([commit for commit in commits if commit.address.key == b"run"]) <= 5 + count // 25


@in_world(replay=True)
async def test_wait_that_is_given_up_within_its_commit_has_no_effect(world):
    async def script(self, input):
        sleeps = [asyncio.create_task(self.sleep(60 + number)) for number in range(3)]
        await sleeps[0]
        for task in sleeps:
            task.cancel()
        await self.do("after")
        return [task.cancelled() for task in sleeps], await self.go.wait()

    run = await world.run(script)
    await wake_late(world, run, 100)
    await run.signal(world.Flow.go, "went")
    assert await run.result(timeout=PATIENCE) == [[False, True, True], "went"]
    assert [step.name for step in (await world.control.report("Flow", "run")).steps].count("sleep") == 3


@pytest.mark.parametrize("then", ["nothing", "signal", "child"])
@in_world(replay=True)
async def test_timeout_that_has_passed_in_an_outage_loses_against_what_was_stored_in_time(world, then):
    async def script(self, input):
        if then == "child":
            await world.Flow.at("child").start(None)
        async with asyncio.timeout(120):
            await self.sleep(60)
            if then != "nothing":
                await (self.go.wait() if then == "signal" else world.Flow.at("child").result())
        return await self.do("in time")

    world.scripts["child"] = three_steps
    run = await world.run(script)
    if then == "signal":
        await run.signal(world.Flow.go, None)
        await world.rig.settle()
    await wake_late(world, run, 200)
    assert await world.status_of(run) == "completed"


@pytest.mark.parametrize("small", [0, 200])
@in_world
async def test_replay_of_large_results_stays_within_the_budget(world, small):
    async def script(self, input):
        await asyncio.gather(*(self.do("small") for _ in range(small)))  # their rows come first
        size = sum([len(await self.evaluate("large")) for _ in range(100)])
        return size, await self.go.wait()

    async def large(self):
        return "x" * 400_000

    world.scripts["large"], engine = large, world.rig.running.engine
    engine.reading_budget.left = budget = reading.PAGE_BYTES
    run = await world.run(script)
    await world.rig.crash(run)
    tracemalloc.start()
    try:
        await run.signal(world.Flow.go, "went")
        assert await run.result(timeout=PATIENCE) == [40_000_000, "went"]
        assert tracemalloc.get_traced_memory()[1] < 20_000_000
    finally:
        tracemalloc.stop()
    assert engine.reading_budget.left == budget


@pytest.mark.parametrize("rows", [8, 9, 13, 14, 18])
@in_world
async def test_journal_is_read_whole_wherever_its_pages_end(world, monkeypatch, rows):
    async def script(self, input):
        return [await self.do(str(number)) for number in range(rows - 1)], await self.go.wait()

    monkeypatch.setattr(_core, "SHORT_JOURNAL_BYTES_MAX", 0)
    monkeypatch.setattr(f"{type(world.rig.running.store).__module__}.MEASURED_PAGE_ENTRIES", 5)
    run = await world.run(script)
    await world.rig.crash(run)
    await run.signal(world.Flow.go, "went")
    names = [str(number) for number in range(rows - 1)]
    assert (await run.result(timeout=PATIENCE), world.log) == ([names, "went"], names)
