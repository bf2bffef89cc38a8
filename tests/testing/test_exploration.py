"""``explore``: its points, faults and options, and how it judges a trial."""

import asyncio
import contextlib
import itertools
import os
import pty
import subprocess
import sys
import threading

import pytest
import sqlalchemy

import quorate.app as q
from app.support.event_loop import in_event_loop
from postgres.conftest import installed
from quorate import InvalidArgument
from quorate.app.worker.runs import WorkerRuns
from quorate.testing import Exploration, ExplorationFailed, PostgresServer, explore

app = q.App("explored")


@app.error
class Refused(Exception):
    pass


@app.workflow(slots=1)
class Steps(q.Workflow[int, int]):
    log: list

    async def run(self, count: int) -> int:
        return sum([await self.act() for _ in range(count)])

    @q.step(retry=q.Retry(attempts=1))
    def act(self) -> int:
        self.log.append(q.attempt())
        return 1


@app.workflow(slots=1)
class Undone(q.Workflow[None, None]):
    log: list

    async def run(self, _: None) -> None:
        self.on_failure(self.undo)
        await asyncio.shield(self.act())
        raise Refused

    @q.step
    async def act(self) -> None:
        self.log.append("done")

    @q.step
    async def undo(self) -> None:
        self.log.remove("done")


@app.sharded(slots=1)
class Mailer(q.Component[str]):
    log: list

    @q.call(idempotent=True)
    async def order(self) -> None:
        await self.send(Mailer.at("outgoing").mail)

    @q.call(idempotent=True)
    async def mail(self) -> None:
        await self.state.put(await self.count() + 1)
        self.log.append("mail")

    @q.read
    async def count(self) -> int:
        return await self.state.get(int, default=0)


@app.workflow(slots=1)
class Approved(q.Workflow[None, None]):
    approved = q.Signal()

    async def run(self, _: None) -> None:
        self.on_failure(Mailer.at("shop").order)
        await self.approved.wait()
        await self.sleep(60)


def fakes():
    return {"log": []}


async def one_step(rig):
    return await Steps.at("a").execute(1)


async def findings_of(scenario, app=app, provide=fakes, **options):
    with pytest.raises(ExplorationFailed) as caught:
        await explore(app, scenario, provide=provide, **options)
    return {finding.only: str(finding.error) for finding in caught.value.findings}


# Points and faults


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_injected_error_uses_up_no_attempt_and_causes_no_pause():
    logs = []

    async def scenario(rig, log):
        logs.append(log)
        await one_step(rig)
        return q.now()

    assert await explore(app, scenario, provide=fakes, faults=["error"]) == Exploration(points=1, trials=2)
    assert logs == [[1], [1], [1, 1], [1]]
    assert app.extensions.middleware == []


@in_event_loop
async def test_attempts_of_a_plain_step_overlap_in_threads():
    class Log(list):
        def append(self, item):
            super().append(threading.current_thread())
            if next(barrier_due):
                barrier.wait(timeout=60)

    barrier, barrier_due = threading.Barrier(2), iter([False, False, True, True])
    assert (await explore(app, one_step, provide=lambda: {"log": Log()}, faults=["overlap"])).trials == 1
    assert list(barrier_due) == []


@pytest.mark.parametrize(
    ("fault", "executions", "outcome"),
    [
        ("crash after", 2, "completed"),
        ("error after", 2, "completed"),
        ("overlap at", 2, "completed"),
        ("late at", 2, "completed"),
        ("cancel before", 0, "canceled"),
        ("move at", 1, "completed"),
    ],
)
@in_event_loop
async def test_fault_reaches_the_worker_that_executes_a_task(fault, executions, outcome):
    shop, trials = q.App("shop"), []

    @shop.task(queue=shop.queue("jobs", concurrency=1))
    async def work(is_blocker: bool, log: list = q.resource(), release: asyncio.Event = q.resource()) -> None:
        await release.wait() if is_blocker else log.append("executed")

    async def scenario(rig, log, release):
        await rig.settle()
        await work.start(True)  # it fills one worker
        run = await work.start(False)
        with contextlib.suppress(q.Canceled):
            await run.result()
        trials.append((len(log), (await run.status()).status))
        release.set()

    def provide():
        return {"log": [], "release": asyncio.Event()}

    await explore(shop, scenario, provide=provide, workers=2, only=f"{fault} work.work#2")
    assert trials == [(1, "completed"), (1, "completed"), (executions, outcome)]


@in_event_loop
async def test_moved_run_goes_on_in_another_worker_without_repeating_its_step():
    owners = []

    async def scenario(rig, log):
        await Steps.at("a").execute(2)
        await rig.settle()
        owners.append(rig.worker_of(Steps.at("a")).name)
        return log

    await explore(app, scenario, provide=fakes, only="move at Steps.act")
    assert owners == ["test", "test", "test-2"]


@in_event_loop
async def test_handler_of_a_message_repeats_its_outside_effect_but_not_its_writes():
    async def scenario(rig, log):
        await Mailer.at("shop").order()
        await rig.settle()
        assert await Mailer.at("outgoing").count() == 1
        return len(log)

    expected = "the scenario returns 2, but 1 without faults"
    assert await findings_of(scenario) == {f"{kind} after Mailer.mail": expected for kind in ("crash", "error")}


@in_event_loop
async def test_cancel_does_not_wait_for_a_shielded_step_and_ends_the_trial_without_a_finding():
    async def scenario(rig):
        with contextlib.suppress(Refused):
            await Undone.at("a").execute(None)

    assert (await explore(app, scenario, provide=lambda: {"log": ["done"]}, faults=["cancel"])).trials == 2


@in_event_loop
async def test_message_that_only_a_compensation_sends_is_a_point():
    async def scenario(rig, log):
        await Approved.at("a").start(None)
        await rig.settle()
        assert len(log) <= 1

    findings = await findings_of(scenario, faults=["cancel", "error"])
    assert list(findings) == ["cancel before Approved.approved, error after Mailer.mail"]


async def approve(rig, log):
    await Approved.at("a").start(None)
    await rig.settle()
    await Approved.at("a").signal(Approved.approved, None)
    await rig.settle()
    assert len(log) <= 1


@in_event_loop
async def test_trial_that_a_cancel_ends_before_its_assertions_is_counted():
    assert await explore(app, approve, provide=fakes, faults=["cancel"]) == Exploration(4, 2, cut_short=1)


@in_event_loop
async def test_compensation_is_explored_behind_a_cancel_that_reaches_the_assertions():
    findings = await findings_of(approve, faults=["cancel", "error"])
    assert list(findings) == ["cancel before Approved.sleep, error after Mailer.mail"]


@in_event_loop
async def test_slow_move_does_not_use_up_the_timeout_of_its_step():
    slow = q.App("slow")

    @slow.lifespan
    async def connect():
        await asyncio.sleep(0.05)
        yield {}

    @slow.task(timeout=0.02, retry=q.Retry(attempts=1))
    async def act() -> None: ...

    async def scenario(rig):
        await act.execute()

    assert await explore(slow, scenario, faults=["move"]) == Exploration(points=1, trials=1)


@in_event_loop
async def test_step_is_a_point_if_it_runs_while_its_worker_is_still_starting(monkeypatch):
    async def scenario(rig, log):
        async def start_late(*arguments):
            while not log:
                await asyncio.sleep(0.001)
            await start(*arguments)

        await Steps.at("a").start(1, after=60)
        await rig.kill(rig.workers[0])
        await rig.clock.advance(60)
        with monkeypatch.context() as patch:
            patch.setattr(WorkerRuns, "store_offers", start_late)
            await rig.start_worker()

    start = WorkerRuns.store_offers
    assert (await explore(app, scenario, provide=fakes, workers=1, faults=["error"])).points == 1


@in_event_loop
async def test_start_of_a_child_has_the_name_that_the_code_uses():
    family = q.App("family")

    @family.task
    async def child() -> None: ...

    @family.workflow(slots=1)
    class Parent(q.Workflow[None, None]):
        async def run(self, _: None) -> None:
            await child.execute()

    async def scenario(rig):
        await Parent.at("a").execute(None)

    assert (await explore(family, scenario, only="error after Parent.child.start")).trials == 1


@in_event_loop
async def test_transactional_step_commits_once_under_each_fault(tmp_path):
    shop = q.App("shop")
    database, numbers = shop.database("ledger"), itertools.count()

    @shop.task(transaction=database)
    def book(connection: sqlalchemy.Connection) -> None:
        connection.exec_driver_sql("INSERT INTO bookings VALUES (1)")

    @contextlib.asynccontextmanager
    async def provide():
        engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/{next(numbers)}.db")
        await database.create_tables(engine)
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE bookings (cents)")
        yield {"ledger": engine}
        engine.dispose()

    async def scenario(rig, ledger):
        run = await book.start()
        await rig.settle()
        with ledger.connect() as connection:
            count = connection.exec_driver_sql("SELECT count(*) FROM bookings").scalar()
        assert ((await run.status()).status, count) in (("completed", 1), ("canceled", 0))
        return count

    faults = "crash", "error", "overlap", "late", "cancel", "move"
    assert await explore(shop, scenario, provide=provide, faults=faults) == Exploration(points=1, trials=9)


@pytest.mark.slow
@in_event_loop
async def test_state_may_be_in_postgresql():
    with installed(PostgresServer, {"fsync": "off"}) as server:
        assert await explore(app, one_step, provide=fakes, store=server.url) == Exploration(1, 8, cut_short=2)


# Deployments


def version(steps):
    app = q.App("deployed")

    @app.workflow(slots=1)
    class Flow(q.Workflow[None, None]):
        async def run(self, _: None) -> None:
            if steps == "new" or (steps == "patched" and self.patched("check")):
                await self.check()
            await self.first()
            await self.sleep(60)

        @q.step
        async def check(self) -> None: ...

        @q.step
        async def first(self) -> None: ...

    async def scenario(rig):
        await Flow.at("a").start(None)
        await rig.clock.advance(60)
        await Flow.at("a").result()

    return app, scenario


@in_event_loop
async def test_deployment_at_each_point_finds_a_change_without_a_patch():
    old = version("old")[0]
    app, scenario = version("new")
    findings = await findings_of(scenario, app, before=old, faults=[])
    assert findings.keys() == {"deploy at Flow.first", "deploy at Flow.sleep"}
    assert all("is stuck" in error for error in findings.values())
    assert await explore(*version("patched"), before=old, faults=[]) == Exploration(points=2, trials=2)


# Judging


@in_event_loop
async def test_compensation_that_keeps_failing_is_a_finding():
    async def scenario(rig):
        await Undone.at("a").start(None)
        await rig.clock.advance(5)

    [error] = (await findings_of(scenario, only="error after Undone.undo")).values()
    assert "the compensation undo() of Undone 'a'" in error
    assert "keeps raising ValueError" in error


@in_event_loop
async def test_long_story_shows_each_of_its_faults():
    async def scenario(rig, log):
        for id in "abcdefg":
            await Steps.at(id).execute(1)
        return len(log)

    with pytest.raises(ExplorationFailed) as caught:
        await explore(app, scenario, provide=fakes, only="error before Steps.act, error after Steps.act#7")
    assert str(caught.value).count("FAULT") == 2


@in_event_loop
async def test_scenario_that_never_ends_is_a_finding():
    async def scenario(rig):
        await asyncio.Future()

    assert await findings_of(scenario, timeout=0.01) == {"": "the scenario has not ended within timeout=0.01 s"}


@in_event_loop
async def test_scenario_that_fails_without_faults_is_reported_as_such():
    async def scenario(rig):
        pytest.fail("wrong")

    with pytest.raises(ExplorationFailed, match=r"(?s)fails without any fault.*raises Failed at test_exploration.py"):
        await explore(app, scenario, provide=fakes)


@pytest.mark.parametrize("differs_in", ["value", "points"])
@in_event_loop
async def test_scenario_that_differs_between_runs_is_reported_as_such(differs_in):
    numbers = itertools.count(1)

    async def scenario(rig):
        await Steps.at("a").execute(next(numbers) if differs_in == "points" else 1)
        return next(numbers) if differs_in == "value" else None

    assert "differs between two runs without faults" in (await findings_of(scenario))[""]


@in_event_loop
async def test_canceled_of_another_run_is_a_finding():
    async def scenario(rig):
        try:
            await one_step(rig)
        except q.Canceled:
            await Steps.at("b").start(0, after=60)
            await Steps.at("b").cancel()
            await Steps.at("b").result()

    assert list((await findings_of(scenario, only="cancel before Steps.act")).values()) == ["Steps 'b' was canceled"]


# Options


@in_event_loop
async def test_sample_is_seeded_and_says_so():
    async def scenario(rig, log):
        await Steps.at("a").execute(6)
        return len(log)

    texts = []
    for _ in range(2):
        with pytest.raises(ExplorationFailed, match="they are a sample of 12, with seed=3") as caught:
            await explore(app, scenario, provide=fakes, faults=["error"], max_trials=2, seed=3)
        texts.append(str(caught.value))
    assert texts[0] == texts[1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"faults": ["flood"]}, "invalid fault 'flood'"),
        ({"provide": {"log": []}}, "provide=lambda"),
        ({"before": q.App("other")}, "another app with the name 'explored'"),
        ({"max_trials": 0}, "at least 1"),
        ({"timeout": -1}, "timeout"),
        ({"workers": 0}, "invalid workers"),
        ({"only": "Steps.act"}, "copy it from a report"),
        ({"only": "crash after Steps.typo"}, "the points are Steps.act"),
        ({"scenario": lambda rig: None}, "async def scenario"),
    ],
)
def test_invalid_option_is_refused(options, message):
    with pytest.raises(InvalidArgument, match=message):
        asyncio.run(explore(**{"app": app, "scenario": one_step, "provide": fakes, **options}))


def test_scenario_that_takes_an_unknown_resource_is_refused():
    async def scenario(rig, mail): ...

    with pytest.raises(InvalidArgument, match="'mail'"):
        asyncio.run(explore(app, scenario, provide=fakes))


PROGRAM = """
import asyncio, fcntl, termios
import quorate.app as q
from quorate.testing import exploration

fcntl.ioctl(0, termios.TIOCSCTTY, 0)
exploration.PROGRESS_SECONDS = 0
app = q.App("shown")

@app.task
async def act() -> None: ...

async def scenario(rig):
    await act.execute()

asyncio.run(exploration.explore(app, scenario, faults=["error"]))
"""


def test_progress_reaches_the_terminal_although_the_output_is_captured():
    ours, terminal = pty.openpty()
    environment = {name: value for name, value in os.environ.items() if name != "PYTEST_XDIST_WORKER"}
    with open(ours, "rb", buffering=0) as screen, open(terminal, "rb") as keyboard:
        options = {"stdin": keyboard, "env": environment, "start_new_session": True, "capture_output": True}
        result = subprocess.run([sys.executable, "-c", PROGRAM], **options)
        assert (result.returncode, result.stdout, result.stderr) == (0, b"", b"")
        shown = b""
        while b"trial 2 of 2, 0 failed" not in shown:
            shown += screen.read(1000)
