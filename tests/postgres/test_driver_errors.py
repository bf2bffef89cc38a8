"""Each driver reports the errors of a database in its own way, and Quorate understands all of them."""

import builtins
import contextlib
import sqlite3
from collections import Counter

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from postgres.test_sql_once import DIRECT, execute, in_driver_style
from postgres.test_transactional_steps import BOOK, declare, ledger_of, open_ledger, status_of
from quorate.app.database.relay import Databases
from quorate.testing import run_app

ON_POSTGRES = [name for name in DIRECT if name.endswith("postgres")]
ON_SQLITE = [name for name in DIRECT if name.endswith("sqlite")]
ONCE = {"retry": q.Retry(attempts=1)}
RAISE = "DO $$ BEGIN RAISE {}; END $$"
REFUSE_COMMITS_OF_ZERO = [
    "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE serialization_failure; END'",
    """CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON ledger INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.cents = 0) EXECUTE FUNCTION refuse()""",
]
CONFLICTS = ["serialization_failure", "deadlock_detected", "at commit", "wrapped", "failing clean-up"]
CONFLICTS += ["group"]
FAILURES = ["unique_violation", "lock_not_available", "undefined_table", "give up", "declared", "bug in the handler"]


class SoldOut(Exception):
    pass


async def fail(connection, how):
    if how == "at commit":
        await execute(connection, BOOK, 0)
        return
    try:
        await execute(connection, RAISE.format(how if "_" in how else "serialization_failure"))
    except Exception as error:
        if cls := {"wrapped": RuntimeError, "give up": q.GiveUp, "declared": SoldOut}.get(how):
            raise cls(how) from error
        if how == "group":
            raise builtins.ExceptionGroup(how, [error]) from None
        if how == "failing clean-up":
            await execute(connection, "DELETE FROM ledger")
        assert how != "bug in the handler"
        raise


@pytest.mark.parametrize("name", ON_POSTGRES)
@in_event_loop
async def test_only_conflicts_are_repeated_without_using_up_the_attempt(name, request):
    app, executions = q.App("shop"), Counter()
    app.error(SoldOut)

    async def book(connection, how: str) -> None:
        executions[how] += 1
        await execute(connection, BOOK, 1)
        if executions[how] == 1:
            await fail(connection, how)

    async with open_ledger(name, request) as team:
        for statement in REFUSE_COMMITS_OF_ZERO:
            await team.execute(statement)
        task = app.task(in_driver_style(team, book), transaction=app.database("shop"), concurrency=1, **ONCE)
        async with run_app(app, provide={"shop": team.pool}) as rig:
            runs = {how: await task.start(how) for how in CONFLICTS + FAILURES}
            await rig.settle()
            statuses = {how: await status_of(run) for how, run in runs.items()}
        assert statuses == dict.fromkeys(CONFLICTS, "completed") | dict.fromkeys(FAILURES, "failed")
        assert await ledger_of(team) == [1] * len(CONFLICTS)


@pytest.mark.parametrize("name", ON_POSTGRES)
@in_event_loop
async def test_locked_marks_and_closed_connections_use_up_no_attempt(name, request, postgres, monkeypatch):
    async def is_blocked():
        return any("blocked" in wait for wait in (await run.status()).waits)

    async def leave_connections_to_steps(*_):
        raise OSError("the relay would replace the closed connections first")

    async with open_ledger(name, request) as team:
        if name.startswith("django"):
            team._sql._connections.settings[team.pool]["CONN_MAX_AGE"] = None
        [(role,)] = await team.execute("SELECT current_user::text")
        app, book = declare(team, **ONCE)
        async with run_app(app, provide={"shop": team.pool}) as rig:
            async with team.transaction() as migration:
                await migration.execute("LOCK TABLE quorate_marks")
                run = await book.start(5)
                await until(is_blocked)
            await rig.clock.advance(60)
            assert await run.result() == 5
            monkeypatch.setattr(Databases, "run", leave_connections_to_steps)
            postgres.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'")
            assert await book.at(timeout=PATIENCE).execute(6) == 6


@pytest.mark.parametrize("name", ON_SQLITE)
@in_event_loop
async def test_words_of_a_trigger_are_not_taken_for_a_conflict(name, request):
    async with open_ledger(name, request) as team:
        await team.execute(
            "CREATE TRIGGER refuse BEFORE INSERT ON ledger BEGIN SELECT RAISE(ABORT, 'the account is locked'); END"
        )
        app, book = declare(team, **ONCE)
        async with run_app(app, provide={"shop": team.pool}):
            with pytest.raises(q.StepFailed, match="the account is locked"):
                await book.at(timeout=PATIENCE).execute(1)


@pytest.mark.parametrize("name", ON_SQLITE)
@in_event_loop
async def test_commit_that_a_reader_of_sqlite_refuses_uses_up_no_attempt(name, request, tmp_path):
    executions = []

    def script(cents):
        executions.append(cents)
        reader.executescript("BEGIN; SELECT * FROM ledger" if len(executions) == 1 else "SELECT 1")
        yield (f"PRAGMA busy_timeout = {0 if len(executions) == 1 else 5000}",)
        yield BOOK, cents

    async with open_ledger(name, request) as team:
        app, book = declare(team, script, **ONCE)
        with contextlib.closing(sqlite3.connect(tmp_path / "shop.db", check_same_thread=False)) as reader:
            async with run_app(app, provide={"shop": team.pool}):
                await book.at(timeout=PATIENCE).execute(1)
        assert (executions, await ledger_of(team)) == ([1, 1], [1])
