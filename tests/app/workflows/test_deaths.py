"""Only a death counts against an attempt, and only against the one that caused it."""

import asyncio
import contextlib
import threading
import time
import types

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.scripted_workflow_app import in_world
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, end_session, until
from quorate.app.delivery import poison
from quorate.app.jobs.runner import Runner
from quorate.app.model.threads import ThreadPool
from quorate.app.placement import plan
from quorate.app.runtime import watchdog


@pytest.fixture(autouse=True)
def short_groups(monkeypatch):
    monkeypatch.setattr(plan, "JOIN_PAUSE_SECONDS", 0.005)
    monkeypatch.setattr(poison, "GROUP_SECONDS", 0.001)
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 3600.0)  # a slow machine is not a blocked loop


async def replace_worker(world):
    await world.rig.kill(world.rig.running)
    await world.rig.start_worker()


@pytest.mark.usefixtures("attempts_end_with_sessions")
@in_world(workers=1)
async def test_outages_count_no_attempt(world):
    world.scripts["step"] = lambda self: world.act("gate")
    run = await world.start(lambda self, input: self.evaluate("step"))  # it has one attempt
    for outages in range(1, 6):
        await world.gates["gate"].reached(outages)
        await end_session(world.rig.running)
    await world.gates["gate"].reached(6)
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == "GATE"


@pytest.mark.parametrize("kind", ["task", "task from the backlog", "step"])
@in_event_loop
async def test_code_does_not_begin_if_the_session_has_expired_during_the_wait_for_a_thread(kind, monkeypatch):
    app, calls, had_session = q.App("mail"), [], []

    @app.middleware
    async def note_session(call, proceed):  # a thread that begins too early may be canceled before its first line
        if call.kind == "step":
            had_session.append(worker.host.is_alive())
        return await proceed()

    @app.task(queue=app.queue("default"), retry=q.Retry(attempts=1))
    def send(address: str) -> None:
        calls.append(address)

    @app.workflow
    class Mail(q.Workflow[str, None]):
        async def run(self, address: str) -> None:
            await self.deliver(address)

        @q.step(retry=q.Retry(attempts=1))
        def deliver(self, address: str) -> None:
            calls.append(address)

    async def acquire_and_lose_session(pool, step):
        await acquire(pool, step)
        monkeypatch.setattr(pool_class, "acquire", acquire)
        session.limit(0)
        while session.alive:  # as in a paused process, the worker cannot react meanwhile
            time.sleep(0.01)

    async with quorate.aio.local() as client, app.run(client, ttl=30) as worker:
        [pool_class] = set(map(type, worker.engine.step_pools.values()))
        acquire, session = pool_class.acquire, worker.membership._session
        monkeypatch.setattr(pool_class, "acquire", acquire_and_lose_session)
        runs = {"task": send.at("a"), "task from the backlog": send.at("a", after=0.2), "step": Mail.at("a")}
        await runs[kind].start("anna")
        await runs[kind].result(timeout=PATIENCE)
        assert not session.alive
    assert (had_session, calls) == ([True], ["anna"])


@pytest.mark.parametrize("wait", ["the step before", "middleware", "the thread of a call", "the record of a job"])
@in_event_loop
async def test_code_does_not_begin_if_the_session_has_expired_during_another_wait(wait, monkeypatch):
    app, had_session = q.App("mail"), []
    acquire, start, step = ThreadPool.acquire, ThreadPool.start, Runner.step

    def lose_session():
        if session.alive:
            session.limit(0)
        while session.alive:
            time.sleep(0.01)

    @app.workflow
    class Mail(q.Workflow[str, None]):
        async def run(self, address: str) -> None:
            await self.prepare()
            if wait == "the step before":
                lose_session()
            await self.deliver()

        @q.step
        async def prepare(self) -> None: ...

        @q.step(retry=q.Retry(attempts=1))
        async def deliver(self) -> None:
            had_session.append(worker.host.is_alive())

    @app.singleton
    class Printer(q.Component[None]):
        @q.call
        def print(self) -> None: ...

    @app.every(1 if wait == "the record of a job" else 10**7)
    async def digest() -> None:
        had_session.append(worker.host.is_alive())

    async def pause_in_middleware(call, proceed):
        if call.method == "deliver":
            lose_session()
        return await proceed()

    async def pause_after_acquire(*arguments):
        place = await acquire(*arguments)
        lose_session()
        return place

    def note_start(*arguments):
        had_session.append(worker.host.is_alive())
        start(*arguments)

    async def pause_after_put(runner, owned, state, **options):
        async def put(record):
            await state.put(record)
            if runner.starting:
                lose_session()

        await step(runner, owned, types.SimpleNamespace(get=state.get, put=put), **options)

    if wait == "middleware":
        app.middleware(pause_in_middleware)
    async with quorate.aio.local() as client, app.run(client, ttl=30) as worker:
        session = worker.membership._session
        if wait == "the thread of a call":
            monkeypatch.setattr(ThreadPool, "acquire", pause_after_acquire)
            monkeypatch.setattr(ThreadPool, "start", note_start)
            with contextlib.suppress(quorate.QuorateError):
                await Printer.at(timeout=PATIENCE).print()
            await Printer.at(timeout=PATIENCE).print()
        elif wait == "the record of a job":
            monkeypatch.setattr(Runner, "step", pause_after_put)
            await until(lambda: session.alive, False)
            await until(worker.host.is_alive)
        else:
            await Mail.at("a", timeout=PATIENCE).start("anna")
        await until(lambda: bool(had_session))
        assert (session.alive, set(had_session)) == (False, {True})


@in_event_loop
async def test_thread_that_the_system_refuses_counts_no_attempt(monkeypatch, caplog):
    app = q.App("mail")

    @app.task(retry=q.Retry(attempts=1))
    def send() -> int:
        return q.attempt()

    def refuse(thread, start=threading.Thread.start):
        if not thread.name.startswith("mail"):  # the client starts its own threads at any time
            return start(thread)
        monkeypatch.undo()
        raise RuntimeError("can't start new thread")

    async with quorate.aio.local() as client, app.run(client):
        monkeypatch.setattr(threading.Thread, "start", refuse)
        assert await (await send.start()).result(timeout=PATIENCE) == 1
    assert "cannot start a thread" in caplog.text


@pytest.mark.usefixtures("attempts_end_with_sessions")
@in_world(workers=1)
async def test_lost_session_counts_only_for_the_step_that_has_blocked_the_loop(world, monkeypatch):
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 0.2)
    worker = world.rig.running

    async def block(self):
        await until(lambda: world.gates["gate"].arrivals > len(blocks))
        blocks.append(detector := worker.engine.poison)
        deadline = time.monotonic() + (PATIENCE if len(blocks) > 1 else 0.0)  # the first attempt has no trial note
        while not detector._blocker and time.monotonic() < deadline:
            time.sleep(0.01)
        time.sleep(0.5)
        monkeypatch.setattr(watchdog.Watchdog, "was_blocked", lambda self: True)
        worker.membership.rejoin()
        await asyncio.Event().wait()

    blocks, world.scripts["block"], world.scripts["wait"] = [], block, lambda self: world.act("gate")
    innocent = await world.start(lambda self, input: self.evaluate("wait"), "innocent")
    guilty = await world.start(lambda self, input: self.evaluate("block"), "guilty")
    with pytest.raises(q.StepFailed, match="WorkerLost"):
        await guilty.result(timeout=PATIENCE)
    world.gates["gate"].open()
    assert await innocent.result(timeout=PATIENCE) == "GATE"
    assert 3 <= len(blocks) <= 4


@pytest.mark.parametrize("count", [40, pytest.param(1000, marks=pytest.mark.slow)])
@in_world(workers=1)
async def test_suspects_restart_in_groups_that_double(world, monkeypatch, count):
    sizes, start_group = [], poison.PoisonDetector._start_group

    def count_group(self, level):
        start_group(self, level)
        sizes.append(len(self._group))

    monkeypatch.setattr(poison.PoisonDetector, "_start_group", count_group)
    world.scripts["step"] = lambda self: world.act("gate")
    run = await world.start(lambda self, input: asyncio.gather(*(self.evaluate("step") for _ in range(count))))
    for deaths in 1, 2:
        await world.gates["gate"].reached(deaths * count)
        await replace_worker(world)
    await world.gates["gate"].reached(3 * count)
    world.gates["gate"].open()
    assert await run.result(timeout=PATIENCE) == ["GATE"] * count
    assert sizes[:-1] == [2**number for number in range(count.bit_length() - 1)]
    assert len(sizes) * 4.0 < 60


@pytest.mark.parametrize("place", ["first", "middle", "last"])
@pytest.mark.parametrize("count", [30, pytest.param(1000, marks=pytest.mark.slow)])
@in_world(workers=1)
async def test_step_that_kills_its_worker_is_found_and_the_others_lose_nothing(world, monkeypatch, count, place):
    killer, is_killing, end_group = (
        {"first": 0, "middle": count // 2, "last": count - 1}[place],
        [],
        poison.PoisonDetector._end_group,
    )

    async def end_after_members_have_begun(self, seconds):  # as the real seconds do, on any machine
        await until(lambda: all(trial.task in executing for trial in self._group) and not is_killing)
        await end_group(self, 0)

    async def wait(self):
        executing.add(asyncio.current_task())
        await world.act("gate")

    async def kill(self):
        is_killing.append(True)
        await asyncio.Event().wait()

    async def script(self, input):
        steps = (self.evaluate("kill" if number == killer else "wait") for number in range(count))
        return [type(result).__name__ for result in await asyncio.gather(*steps, return_exceptions=True)]

    async def has_failed():
        return any(step.state == "failed" for step in (await world.control.report("Flow", "run")).steps)

    async def has_news():
        return bool(is_killing) or await has_failed()

    executing, deaths = set(), 0
    monkeypatch.setattr(poison.PoisonDetector, "_end_group", end_after_members_have_begun)
    world.scripts.update(wait=wait, kill=kill)
    run = await world.start(script)
    while await until(has_news) or is_killing:
        await world.rig.kill(world.rig.running)
        is_killing.clear()
        deaths += 1
        await world.rig.start_worker()
    world.gates["gate"].open()
    results = await run.result(timeout=PATIENCE)
    assert (results.pop(killer), set(results)) == ("StepFailed", {"NoneType"})
    assert deaths <= count.bit_length() + 3
