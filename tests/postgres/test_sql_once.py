"""With every driver, the SQL of a step happens once, its outcome is true, and a silent connection holds nothing up."""

import asyncio
import contextlib
import inspect
import sqlite3
import threading

import pytest
import sqlalchemy

import quorate.aio
import quorate.app as q
from app.support.event_loop import LONGEST_WAIT, in_event_loop
from app.support.fault_rig import PATIENCE, until
from postgres.proxy import Firewall
from postgres.teams import DRIVERS, TEAMS
from postgres.test_transactional_steps import BOOK, after_commits, declare, ledger_of, open_ledger, status_of
from quorate import InvalidArgument
from quorate.app.database import marks, relay
from quorate.app.database.drivers import connection_of
from quorate.testing import replay, run_app

DIRECT = [name for name in TEAMS if "pgbouncer" not in name]


def in_driver_style(team, function):
    """Return an ``async def`` as it is for an async driver, and else as a plain function. It uses ``done()``."""

    def plain(*arguments, **named):
        return run_without_loop(function(*arguments, **named))

    plain.__signature__, plain.__annotations__ = inspect.signature(function), function.__annotations__
    plain.__name__ = function.__name__
    return function if team.is_async else plain


def run_without_loop(coroutine):
    with pytest.raises(StopIteration):
        coroutine.send(None)


async def done(result):
    return await result if inspect.isawaitable(result) else result


def execute(connection, *statement):
    return done(connection_of(connection).execute(*statement))


@pytest.mark.parametrize("name", DIRECT)
@in_event_loop
async def test_retry_after_a_conflict_gets_fresh_arguments(name, request):
    app, conflicts = q.App("shop"), [sqlite3.OperationalError("database is locked")]

    async def book_all(self, connection, lines: list[int], *, fees: list[int]) -> None:
        while lines or fees:
            await execute(connection, BOOK, (lines or fees).pop())
        if conflicts:
            raise conflicts.pop()

    async with open_ledger(name, request) as team:

        class Checkout(q.Workflow[None, None]):
            book = q.step(transaction=app.database("shop"))(in_driver_style(team, book_all))

            async def run(self) -> None:
                await self.book([1, 2], fees=[3])

        app.workflow(slots=1)(Checkout)
        async with run_app(app, provide={"shop": team.pool}):
            await Checkout.at("o1", timeout=PATIENCE).execute(None)
        assert await ledger_of(team) == [1, 2, 3]


@pytest.mark.parametrize("name", [name for name in DIRECT if "alchemy" in name])
@in_event_loop
async def test_rollback_and_commit_of_sqlalchemy_write_nothing_outside_of_the_step(name, request):
    app = q.App("shop")

    async def book(session, cents: int) -> None:
        try:
            await execute(session, "INSERT INTO quorate_marks SELECT * FROM quorate_marks")
        except sqlalchemy.exc.IntegrityError:
            await done(session.rollback())
            if cents == 3:
                raise
        await execute(session, BOOK, cents)
        await done(session.close() if cents == 4 else session.commit())
        if cents == 2:
            raise OSError("after the commit")

    async with open_ledger(name, request) as team:
        options = {"transaction": app.database("shop"), "retry": q.Retry(attempts=3, pause=0)}
        task = app.task(in_driver_style(team, book), **options)
        async with run_app(app, provide={"shop": team.pool}) as rig:
            runs = [await task.start(cents) for cents in (1, 2, 3, 4)]
            await rig.settle()
            outcome = [await status_of(run) for run in runs], await ledger_of(team)
    if "session" in name:
        assert outcome == (["completed", "failed", "failed", "completed"], [1, 4])
    else:
        assert outcome == (["stuck", "stuck", "failed", "stuck"], [])


@pytest.mark.parametrize("name", DIRECT)
@in_event_loop
async def test_code_that_escapes_its_transaction_is_stuck_and_not_repeated(name, request):
    executions = []

    def script(cents):
        executions.append(cents)
        yield ("ROLLBACK",)
        yield ("BEGIN",)
        yield BOOK, cents
        yield ("COMMIT",)
        if cents == 2:
            raise OSError("after the commit")

    async with open_ledger(name, request) as team:
        app, book = declare(team, script)
        async with run_app(app, provide={"shop": team.pool}) as rig:
            for cents in 1, 2:
                run = await book.start(cents)
                await rig.settle()
                await run.resume()  # as each new worker does
                await rig.settle()
                assert "has ended its transaction in shop by itself" in (await run.status()).reason
        assert executions == await ledger_of(team) == [1, 2]


@pytest.mark.parametrize("replays", [False, True])
@pytest.mark.parametrize(
    "shape", ["map", "gather", "task group", "wait_for", "timeout", "awaited task", "anyio", "two cancels"]
)
@in_event_loop
async def test_any_cancel_lets_a_committed_step_register_its_compensation(shape, replays, request):
    anyio, app, committed, shipped = pytest.importorskip("anyio"), q.App("shop"), [], []
    shop = app.database("shop")
    after_commits(app, lambda: committed.append(True) or asyncio.Future())

    @app.workflow(slots=1)
    class Checkout(q.Workflow[None, None]):
        go = q.Signal()

        async def run(self) -> None:
            if shape == "map":
                await q.map(lambda part: part(), [self.pay_and_ship, self.fail], window=2)
            elif shape == "gather":
                await asyncio.gather(self.pay_and_ship(), self.fail())
            elif shape == "task group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(self.fail())
                    await self.pay()
            elif shape == "anyio":
                async with anyio.create_task_group() as group:
                    group.start_soon(self.fail)
                    group.start_soon(self.pay_and_ship)
            elif shape == "awaited task":
                await q.map(lambda part: part(), [self.pay_in_a_task_and_ship, self.fail], window=2)
            elif shape == "two cancels":
                await q.map(lambda part: part(), [self.pay_in_time_and_ship, self.fail], window=2)
            elif shape == "wait_for":
                self.on_failure(self.refund, await asyncio.wait_for(self.book(7), 1))
            else:
                async with asyncio.timeout(1):
                    await self.pay()
            await self.go.wait(timeout=0)  # a timeout that came too late must not cancel this

        async def fail(self):
            await self.sleep(1)
            raise q.WaitTimeout("the sibling fails")

        async def pay(self):
            self.on_failure(self.refund, await self.book(7))

        async def pay_and_ship(self):
            await self.pay()
            await self.ship()

        async def pay_in_time_and_ship(self):
            with anyio.move_on_after(1):
                await self.pay()
            await self.ship()

        async def pay_in_a_task_and_ship(self):
            await asyncio.create_task(self.pay())
            await self.ship()

        @q.step(transaction=shop)
        async def book(self, connection, cents: int) -> int:
            return (await execute(connection, BOOK, cents))[0][0]

        @q.step(transaction=shop)
        async def refund(self, connection, cents: int) -> None:
            await execute(connection, BOOK, -cents)

        @q.step
        async def ship(self) -> None:
            shipped.append(True)

    async with open_ledger("asyncpg on postgres", request) as team:
        async with run_app(app, provide={"shop": team.pool}, replay=replays) as rig:
            await (run := Checkout.at("o1")).start(None)
            await until(lambda: len(committed), 1)
            rig.clock._settle = lambda: asyncio.sleep(0)  # the step hangs, so the app would never settle
            await rig.clock.advance(1)
            with pytest.raises(q.WaitTimeout):
                await run.result(timeout=LONGEST_WAIT)
            await replay(Checkout, await rig.journal(run))
        assert (await ledger_of(team), shipped) == ([-7, 7], [])


@pytest.mark.parametrize("name", ["asyncpg on postgres", "alchemy session on postgres"])
@in_event_loop
async def test_serializable_steps_do_not_conflict_on_their_marks(name, request):
    executions, together = [], threading.Event()

    def script(cents):
        executions.append(cents)
        if len(executions) >= 5:
            together.set()
        yield together
        yield BOOK, cents

    async with open_ledger(name, request) as team:
        await team.execute("ANALYZE quorate_marks")  # so that a search would scan the table
        app, book = declare(team, script, isolation="serializable")
        async with run_app(app, provide={"shop": team.pool}):
            await asyncio.gather(*(book.at(timeout=PATIENCE).execute(cents) for cents in range(100)))
        assert sorted(executions) == await ledger_of(team) == list(range(100))


@pytest.mark.parametrize("name", ["alchemy session on sqlite", "async alchemy session on sqlite"])
@in_event_loop
async def test_session_may_have_only_binds(name, request):
    ledger, other = (sqlalchemy.Table(table, sqlalchemy.MetaData()) for table in ("ledger", "other"))
    async with open_ledger(name, request) as team:
        engine = team.pool.kw["bind"]
        team.pool.configure(bind=None, binds={ledger: engine})
        app, book = declare(team)
        async with run_app(app, provide={"shop": team.pool}):
            async with team.transaction() as transaction:
                run = await transaction.send(app.databases["shop"], book.start, 5)
            assert await run.result(timeout=LONGEST_WAIT) == 5
        team.pool.configure(binds={ledger: engine, other: engine.execution_options(logging_token="other")})
        async with team.transaction() as transaction:
            with pytest.raises(InvalidArgument, match="not clear which engine"):
                await transaction.send(app.databases["shop"], book.start, 6)


@contextlib.asynccontextmanager
async def behind_firewall(driver, request):
    """Yield a team with direct connections, a firewall, and a team whose connections pass through it."""
    async with (
        open_ledger("asyncpg on postgres", request) as team,
        Firewall(request.getfixturevalue("postgres"), team.url) as firewall,
        DRIVERS[driver](firewall.url, False) as distant,
    ):
        yield team, firewall, distant
        await firewall.__aexit__()  # or else the pool would wait for its silent connections


@pytest.mark.parametrize(
    "driver", [pytest.param(driver, marks=[pytest.mark.slow] * (" with " in driver)) for driver in DRIVERS]
)
@in_event_loop
async def test_relay_and_steps_replace_connections_that_are_dropped_silently(driver, request, monkeypatch, caplog):
    for module, name, seconds in (relay, "SILENCE", 1.0), (relay, "TIMEOUT", 4.0), (marks, "CUT", 0.1):
        monkeypatch.setattr(module, f"{name}_SECONDS", seconds)
    executions = []

    def script(cents):
        executions.append(cents)
        if len(executions) == 1:
            firewall.forget()
        yield BOOK, cents

    async with behind_firewall(driver, request) as (team, firewall, distant):
        app, book = declare(distant, script, timeout=2, retry=q.Retry(attempts=100, pause=0))
        async with quorate.aio.local() as client, app.run(client, provide={"shop": distant.pool}, ttl=PATIENCE):
            assert await book.at(timeout=PATIENCE).execute(1) == 1
            caplog.clear()
            while "cannot relay the rows of the database shop" not in caplog.text:
                firewall.forget()  # only while no task runs: this proxy would keep its locks alive forever
                async with team.transaction() as transaction:
                    run = await transaction.send(app.databases["shop"], book.at("later").start, 2)
                await until(lambda: team.execute("SELECT 1 FROM quorate_outbox"), [])
                assert await run.result(timeout=LONGEST_WAIT) == 2
        assert await ledger_of(team) == [1, 2]
