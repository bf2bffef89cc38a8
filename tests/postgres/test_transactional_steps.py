"""Steps and tasks with ``transaction=``: their SQL commits once, and their outcome says whether it has."""

import asyncio
import contextlib
import inspect
import sqlite3
import threading

import pytest
from msgspec.structs import replace

import quorate.aio
import quorate.app as q
from app.support.event_loop import LONGEST_WAIT, in_event_loop
from app.support.fault_rig import PATIENCE, until
from postgres.teams import TEAMS, open_team
from quorate import ConfigError
from quorate.app.database import marks, relay
from quorate.app.database.drivers import connection_of, pool_of
from quorate.app.tasks.stores.interface import Change
from quorate.testing import replay, run_app

AT_ONCE = q.Retry(attempts=5, pause=0)
BOOK = "INSERT INTO ledger VALUES (?) RETURNING cents"
BOTH_KINDS = ["asyncpg on postgres", "psycopg on pgbouncer", "alchemy on sqlite"]


@contextlib.asynccontextmanager
async def open_ledger(name, request):
    async with open_team(name, request.getfixturevalue) as team:
        await team.execute("CREATE TABLE ledger (cents integer)")
        yield team


async def ledger_of(team):
    return sorted(cents for (cents,) in await team.execute("SELECT cents FROM ledger"))


async def marks_of(team):
    return await team.execute("SELECT workflow FROM quorate_marks WHERE workflow <> ''")


async def status_of(run):
    return (await run.status()).status


def for_driver(team, script):
    """Return a task's function of the driver's kind. ``script(cents)`` yields statements, and events to wait for."""

    def book_sync(connection, cents: int) -> int:
        steps, rows = script(cents), None
        with contextlib.suppress(StopIteration):
            while True:
                item = steps.send(rows)
                rows = item.wait(LONGEST_WAIT) if hasattr(item, "wait") else connection_of(connection).execute(*item)
        return cents

    async def book_async(connection, cents: int) -> int:
        steps, rows = script(cents), None
        with contextlib.suppress(StopIteration):
            while True:
                item = steps.send(rows)
                rows = await (until(item.is_set) if hasattr(item, "wait") else connection_of(connection).execute(*item))
        return cents

    return book_async if team.is_async else book_sync


def booking(cents):
    yield BOOK, cents


def declare(team, script=booking, **options):
    app = q.App("shop")
    options = {"retry": AT_ONCE, **options}
    return app, app.task(name="book", transaction=app.database("shop"), **options)(for_driver(team, script))


def after_commits(app, action):
    """Await a function between each commit and the outcome, as if the worker were slow, or the answer were lost."""

    @app.middleware
    async def delay(call, proceed):
        result = await proceed()
        if call.kind == "step" and call.method == "book" and inspect.isawaitable(waiting := action()):
            await waiting
        return result


def lose_answer():
    raise ConnectionResetError("the answer to COMMIT was lost")


@pytest.mark.parametrize("name", TEAMS)
@in_event_loop
async def test_errors_roll_back_and_a_committed_attempt_is_not_repeated(name, request):
    attempts = []

    def script(cents):
        attempts.append(q.attempt())
        yield BOOK, cents
        if cents == 2:
            yield ("COMMIT",)
        elif q.attempt() == 1:
            raise OSError("the first attempt fails")

    async with open_ledger(name, request) as team:
        app, book = declare(team, script)
        after_commits(app, lose_answer)
        async with run_app(app, provide={"shop": team.pool}) as rig:
            assert await book.at("a").execute(1) == 1  # even the last failure finds the mark
            assert (attempts, await ledger_of(team)) == ([1, 2], [1])
            await until(lambda: marks_of(team), [])
            await replay(book, await rig.journal(book.at("a")))

            run = await book.start(2)
            for _ in range(2):
                await rig.clock.advance(1)
                await until(lambda: status_of(run), "stuck")
                assert "has ended its transaction in shop by itself" in (await run.status()).reason
                await run.resume()
            await rig.settle()
            assert await ledger_of(team) == [1, 2]


@pytest.mark.parametrize("name", BOTH_KINDS)
@in_event_loop
async def test_crash_between_the_commit_and_the_outcome_writes_one_row(name, request):
    committed = []

    def hang_once():
        committed.append(True)
        return asyncio.Future() if len(committed) == 1 else None

    async with open_ledger(name, request) as team:
        app, book = declare(team)
        after_commits(app, hang_once)
        async with run_app(app, provide={"shop": team.pool}, workers=2) as rig:
            run = await book.at(timeout=PATIENCE).start(5)
            await until(lambda: len(committed), 1)
            await rig.kill(rig.worker_of(run))
            assert await run.result() == 5
        assert (await ledger_of(team), await marks_of(team)) == ([5], [])


@pytest.mark.parametrize("name", BOTH_KINDS)
@in_event_loop
async def test_canceled_task_has_completed_exactly_if_it_has_committed(name, request):
    waiting, proceed = [], threading.Event()

    def script(cents):
        yield BOOK, cents
        if cents == 1:
            waiting.append("before")
            yield proceed

    def hang():
        waiting.append("after")
        return asyncio.Future()

    async with open_ledger(name, request) as team:
        app, book = declare(team, script)
        after_commits(app, hang)
        async with run_app(app, provide={"shop": team.pool}) as rig:
            early = await book.start(1)
            await until(lambda: waiting, ["before"])
            await early.cancel()
            if not team.is_async:  # a thread goes on, but must not commit
                [execution] = rig.workers[0].tasks.executor.attempts.values()
                await until(lambda: execution.attempt.is_interrupted)
                proceed.set()
            with pytest.raises(q.Canceled):
                await early.result()

            late = await book.start(2)
            await until(lambda: waiting, ["before", "after"])
            await late.cancel()
            assert await late.result() == 2
            assert (await late.status()).reason == ""
        assert (await ledger_of(team), await marks_of(team)) == ([2], [])


SHAPES = ["last", "then a step", "gathered", "in a task", "mapped", "with a timeout"]


@pytest.mark.parametrize("replays", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
@in_event_loop
async def test_run_gets_the_result_of_a_committed_step_and_then_its_cancel(shape, replays, request, caplog):
    app, committed, others = q.App("shop"), [], []
    shop = app.database("shop")
    after_commits(app, lambda: committed.append(True) or asyncio.Future())

    @app.workflow
    class Checkout(q.Workflow[int, None]):
        async def run(self, cents: int) -> None:
            if shape == "gathered":
                await asyncio.gather(self.sleep(3600), self.pay(cents))
            elif shape == "in a task":
                await asyncio.create_task(self.pay(cents))
            elif shape == "mapped":
                await q.map(self.pay, [cents], window=2)
            elif shape == "with a timeout":
                await asyncio.wait_for(self.pay(cents), 3600)
            else:
                await self.pay(cents)

        async def pay(self, cents):
            self.on_failure(self.refund, await self.book(cents))
            if shape != "last":
                await self.ship()

        @q.step(transaction=shop)
        async def book(self, connection, cents: int) -> int:
            return await connection.fetchval("INSERT INTO ledger VALUES ($1) RETURNING cents", cents)

        @q.step(transaction=shop)
        async def refund(self, connection, cents: int) -> None:
            await connection.execute("INSERT INTO ledger VALUES ($1)", -cents)

        @q.step
        async def ship(self) -> None:
            others.append("shipped")

    async with open_ledger("asyncpg on postgres", request) as team:
        async with run_app(app, provide={"shop": team.pool}, replay=replays) as rig:
            await Checkout.at("o1").start(7)
            await until(lambda: len(committed), 1)
            await Checkout.at("o1").cancel()
            with pytest.raises(q.Canceled):
                await Checkout.at("o1").result()
            await replay(Checkout, await rig.journal(Checkout.at("o1")))
        assert (await ledger_of(team), others, await marks_of(team)) == ([-7, 7], [], [])
        assert "has caught q.Canceled" not in caplog.text


@pytest.mark.parametrize("ending", ["completed", "canceled"])
@in_event_loop
async def test_attempt_that_wakes_after_the_mark_is_gone_commits_nothing(ending, request, monkeypatch):
    """Its worker is paused before the transaction begins, and believes that it owns the run when it wakes."""
    paused, wake, woken = [], asyncio.Event(), []
    run_async = marks.DatabaseMarks._run_async

    async def pause_first(self, transaction, code):
        if paused:
            return await (run_async(self, transaction, code) if ending == "completed" else asyncio.Future())
        transaction._attempt = NeverInterrupted(transaction._attempt)
        transaction._site = StillOwner(transaction._site, rig)

        async def go_on():
            await wake.wait()
            try:
                await run_async(self, transaction, code)
            except Exception as error:
                woken.append(type(error).__name__)

        paused.append(asyncio.create_task(go_on()))
        return await asyncio.Future()

    monkeypatch.setattr(marks.DatabaseMarks, "_run_async", pause_first)
    async with open_ledger("asyncpg on postgres", request) as team:
        app, book = declare(team)
        async with run_app(app, provide={"shop": team.pool}, workers=2) as rig:
            run = await book.at(timeout=PATIENCE).start(5)
            await until(lambda: len(paused), 1)
            await rig.kill(rig.worker_of(run))
            if ending == "canceled":
                await run.cancel()
            await until(lambda: status_of(run), ending)
            await until(lambda: marks_of(team), [])
            wake.set()
            await paused[0]
        assert (woken, await ledger_of(team)) == (["Obstacle"], [5] if ending == "completed" else [])


class NeverInterrupted:
    is_interrupted = False

    def __init__(self, attempt):
        self.entry, self.step, self.encode_result = attempt.entry, attempt.step, attempt.encode_result


class StillOwner:
    """Passes the attempt's entry on to the store, so that only the store can refuse it."""

    def __init__(self, site, rig):
        self.claimed, self.rig = site.claimed, rig
        self.engine = self.tasks = self
        self.start = asyncio.create_task

    async def store_entry(self, attempt):
        change = Change(self.claimed, replace(self.claimed.row, entry=attempt.entry))
        return (await self.rig.workers[0].tasks.editor.apply([change]))[0]

    def on_error(self, attempt, error):
        pass


@pytest.mark.parametrize("is_canceled", [False, True])
@in_event_loop
async def test_open_transaction_of_a_lost_worker_is_awaited_without_a_connection(is_canceled, request):
    steps = []

    def script(cents):
        steps.append(q.step_id())
        yield BOOK, cents
        raise q.RetryAfter(10)

    async with open_ledger("asyncpg on postgres", request) as team:
        app, book = declare(team, script, retry=q.Retry(attempts=1))
        async with run_app(app, provide={"shop": team.pool}) as rig:
            run = await book.start(5)
            await rig.settle()
            async with team.transaction() as lost:
                await lost.execute("INSERT INTO quorate_marks VALUES ('shop', ?, 'book', '', '', ?)", steps[0], b"\x09")
                if is_canceled:
                    await run.cancel()
                await rig.clock.advance(12)
                assert (await run.status()).waits == (
                    "book (blocked: another attempt has an open transaction in shop)",
                )
                await until(lambda: team.pool.get_size() - team.pool.get_idle_size(), 1)
            await rig.clock.advance(10)
            assert (await run.result(), len(steps)) == (9, 1)


@in_event_loop
async def test_lock_on_the_table_of_marks_uses_up_no_attempt(request):
    async def is_blocked():
        return any("blocked" in wait for wait in (await run.status()).waits)

    async with open_ledger("asyncpg on postgres", request) as team:
        app, book = declare(team, retry=q.Retry(attempts=1))
        async with run_app(app, provide={"shop": team.pool}) as rig:
            async with team.transaction() as migration:
                await migration.execute("LOCK TABLE quorate_marks")
                run = await book.start(5)
                await until(is_blocked)
            await rig.clock.advance(60)
            assert (await run.result(), await ledger_of(team)) == (5, [5])


@pytest.mark.parametrize("name", ["asyncpg on postgres", "alchemy session on postgres", "django on sqlite"])
@in_event_loop
async def test_conflicts_use_up_no_attempt(name, request):
    def script(cents):
        [(total,)] = yield ("SELECT cents FROM ledger",)
        yield "UPDATE ledger SET cents = ?", total + cents

    async with open_ledger(name, request) as team:
        await team.execute(BOOK, 0)
        app, book = declare(team, script, retry=q.Retry(attempts=1), isolation="SERIALIZABLE")
        async with run_app(app, provide={"shop": team.pool}, workers=2):
            await asyncio.gather(*(book.at(timeout=PATIENCE).execute(1) for _ in range(12)))
        assert await ledger_of(team) == [12]


@pytest.mark.parametrize("driver", ["asyncpg", "async psycopg", "async alchemy session"])
@in_event_loop
async def test_steps_leave_a_connection_of_the_pool_to_the_relay(driver, request):
    app, begun, proceed = q.App("shop"), [], asyncio.Event()
    shop = app.database("shop")

    @app.task
    async def confirm() -> None: ...

    @app.task(transaction=shop)
    async def book(connection) -> None:
        begun.append(True)
        await proceed.wait()

    async with open_ledger(f"{driver} on postgres", request) as team, run_app(app, provide={"shop": team.pool}):
        async with team.transaction() as transaction:
            runs = await asyncio.gather(*(book.at(timeout=PATIENCE).start() for _ in range(20)))
            await until(lambda: len(begun) >= 9)
            run = await transaction.send(shop, confirm.start)
        await run.result(timeout=LONGEST_WAIT)
        proceed.set()
        await asyncio.gather(*(run.result() for run in runs))


@in_event_loop
async def test_conflicts_that_do_not_end_are_logged_once(request, monkeypatch, caplog):
    errors = [sqlite3.OperationalError("database is locked") for _ in range(3)]

    def script(cents):
        yield BOOK, cents
        if errors:
            raise errors.pop()

    monkeypatch.setattr(marks, "WARN_SECONDS", 0.0)
    async with open_ledger("alchemy on sqlite", request) as team:
        app, book = declare(team, script)
        async with run_app(app, provide={"shop": team.pool}):
            await book.execute(1)
    assert caplog.text.count("a step of book keeps meeting conflicts in shop (OperationalError: database is") == 1


@in_event_loop
async def test_retry_after_a_conflict_starts_no_task_twice(request):
    app, ids = q.App("shop"), []

    @app.task
    async def confirm() -> None: ...

    @app.task(transaction=app.database("shop"))
    def book(connection) -> None:
        ids.append(q.wait(confirm.start()).id)
        if len(ids) == 1:
            raise sqlite3.OperationalError("database is locked")

    async with open_ledger("alchemy on sqlite", request) as team, run_app(app, provide={"shop": team.pool}):
        await book.execute()
    assert ids == [ids[0]] * 2


@pytest.mark.parametrize("name", ["asyncpg on postgres", "psycopg on pgbouncer"])
@in_event_loop
async def test_time_limits_of_the_server_hold_for_the_transaction_alone(name, request):
    seen = []
    names = "statement_timeout", "idle_in_transaction_session_timeout", "lock_timeout"
    show = "SELECT " + ", ".join(f"current_setting('{name}')" for name in names)

    def script(cents):
        seen.extend(map(tuple, (yield (show,))))

    async with open_ledger(name, request) as team:
        app, book = declare(team, script, timeout=90)
        async with run_app(app, provide={"shop": team.pool}):
            await book.execute(1)
        assert (seen, await team.execute(show)) == ([("90s", "90s", "0")], [("0", "0", "0")])


@in_event_loop
async def test_result_that_cannot_be_stored_rolls_back(request):
    app = q.App("shop")

    @app.task(transaction=app.database("shop"))
    async def book(connection) -> int:
        return await connection.execute("INSERT INTO ledger VALUES (1)")

    async with open_ledger("asyncpg on postgres", request) as team, run_app(app, provide={"shop": team.pool}):
        run = await book.start()
        await until(lambda: status_of(run), "stuck")
        assert "cannot be stored" in (await run.status()).reason
        assert (await ledger_of(team), await marks_of(team)) == ([], [])


@in_event_loop
async def test_code_without_the_transaction_is_stuck_and_keeps_the_mark(request, monkeypatch):
    monkeypatch.setattr(relay, "SWEEP_SECONDS", 0.01)
    asked, needs = [], relay.Databases.needs_mark

    async def note(self, mark):
        asked.append(answer := await needs(self, mark))
        return answer

    monkeypatch.setattr(relay.Databases, "needs_mark", note)
    async with open_ledger("asyncpg on postgres", request) as team, quorate.aio.local() as client:
        (first, book), (fixed, fixed_book), wrong = (
            declare(team, retry=q.Retry(pause=0.1)),
            declare(team),
            q.App("shop"),
        )
        after_commits(first, lambda: asyncio.Future())
        wrong.database("shop")

        @wrong.task(name="book")
        async def plain(cents: int) -> int:
            await team.execute(BOOK, cents)
            return cents

        async with first.run(client, provide={"shop": team.pool}) as running:
            running.engine.waits_for_attempts = False
            for id in "ab":
                await book.at(id, timeout=PATIENCE).start(5)
            await until(lambda: ledger_of(team), [5, 5])
        async with wrong.run(client, provide={"shop": team.pool}):
            for id in "ab":
                await until(lambda id=id: status_of(plain.at(id, timeout=PATIENCE)), "stuck")
            assert "has begun a transaction in the database shop" in (await plain.at("a").status()).reason
            asked.clear()
            await until(lambda: len(asked) > 3)
            assert all(asked)
            await plain.at("b").resume(from_step=1)  # the operator has decided that it takes effect again
            await plain.at("b").result()
            await until(lambda: marks_of(team), [("book",)])
        async with fixed.run(client, provide={"shop": team.pool}):
            assert await fixed_book.at("a", timeout=PATIENCE).result() == 5  # a new worker tries stuck runs again
        assert (await ledger_of(team), await marks_of(team)) == ([5, 5, 5], [])


@pytest.mark.parametrize("name", ["asyncpg on postgres", "django on sqlite"])
@in_event_loop
async def test_marks_that_a_worker_has_left_are_swept_but_not_those_of_others(name, request, monkeypatch):
    monkeypatch.setattr(relay, "SWEEP_SECONDS", 0.01)
    monkeypatch.setattr(marks, "BATCH_MAX", 2)
    monkeypatch.setattr(marks.DatabaseMarks, "remove", lambda self, step_id: None)
    async with open_ledger(name, request) as team:
        for row in ("shop", "erased", "book"), ("shop", "x", "Newer"), ("blog", "y", "book"):
            await team.execute("INSERT INTO quorate_marks VALUES (?, ?, ?, ?, 'book#1', NULL)", *row, b"gone")
        app, book = declare(team)
        async with run_app(app, provide={"shop": team.pool}):
            for cents in range(3):
                await book.execute(cents)
            await until(lambda: team.execute("SELECT step FROM quorate_marks ORDER BY step"), [("x",), ("y",)])


@in_event_loop
async def test_missing_table_and_the_other_kind_of_driver_are_named(request):
    async with open_team("asyncpg on postgres", request.getfixturevalue, has_tables=False) as team:
        app, book = declare(team, retry=q.Retry(attempts=1))
        async with run_app(app, provide={"shop": team.pool}):
            with pytest.raises(q.StepFailed, match="lacks Quorate's tables: run the SQL that `quorate app schema"):
                await book.execute(1)
        app = q.App("shop")
        app.task(name="book", transaction=app.database("shop"))(lambda connection: None)
        with pytest.raises(ConfigError, match=r"the task book\(\) cannot use the async driver .*: make it `async def`"):
            async with run_app(app, provide={"shop": pool_of(team.pool, "shop")}):
                pass


def test_wrong_options_are_refused():
    app, other = q.App("shop"), q.App("blog")
    shop = app.database("shop")
    for options, text in [
        ({"transaction": "shop"}, r"of type str: pass app.database\(NAME\)"),
        ({"transaction": shop, "isolation": "snapshot"}, "expected one of 'read committed', "),
        ({"isolation": "serializable"}, "together with transaction="),
    ]:
        with pytest.raises(ConfigError, match=text):
            q.step(**options)
    with pytest.raises(ConfigError, match="its first parameter must take the connection"):
        q.step(transaction=shop)(lambda self: None)
    with pytest.raises(ConfigError, match="its first parameter must take the connection"):
        app.task(name="book", transaction=shop)(lambda: None)
    with pytest.raises(ConfigError, match="uses a database of another app"):
        other.task(name="book", transaction=shop)(lambda connection: None)


@in_event_loop
async def test_items_of_a_plain_step_stay_if_its_attempt_has_committed(request):
    app, answers = q.App("shop"), [lambda: None, lose_answer]
    shop = app.database("shop")
    after_commits(app, lambda: answers and answers.pop()())

    @app.workflow
    class Checkout(q.Workflow[int, None]):
        progress = q.Output(int)

        async def run(self, cents: int) -> None:
            await self.book(cents)

        @q.step(transaction=shop, retry=AT_ONCE)
        def book(self, connection, cents: int) -> None:
            connection_of(connection).execute(BOOK, cents)
            q.wait(self.progress.emit(q.attempt()))
            if q.attempt() == 1:
                raise OSError("it rolls back")

    async with open_ledger("alchemy on sqlite", request) as team, run_app(app, provide={"shop": team.pool}):
        await Checkout.at("o1").execute(7)
        first, retried, second = [item async for _, item in Checkout.at("o1").events(Checkout.progress)]
        assert (first, type(retried), second, answers, await ledger_of(team)) == (1, q.Retried, 2, [], [7])
