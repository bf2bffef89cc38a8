"""What a relayed task and a transactional step cost in statements, commits, reads and rows."""

import collections
import re

import pytest

import quorate.app as q
from app.support.apps.outbox_app import create_shop
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from postgres.teams import open_team
from quorate.app.database import marks
from quorate.app.database.drivers import SqlConnection
from quorate.testing import run_app

TASKS = 40
STEPS = 3


def tap_statements(monkeypatch):
    """Return a list that gets the name of each of Quorate's statements in the team's database."""
    names, run = [], SqlConnection.run

    def noting(script):
        rows = None
        while True:
            try:
                statement = script.send(rows)
            except StopIteration as end:
                return end.value
            match = re.search(r"(INSERT|DELETE|SELECT)(?!.*\bINSERT\b).*?(quorate_\w+)", statement[0], re.S)
            other = f"timeouts of {statement[1]} ms" if statement[0] == marks._SET_TIMEOUTS else "settings"
            names.append(" ".join(match.groups()) if match else other)
            rows = yield statement

    monkeypatch.setattr(SqlConnection, "run", lambda connection, script: run(connection, noting(script)))
    return names


def tap_store(monkeypatch, store):
    """Return a counter of the store's commits by component, and of the reads and writes of entries by kind."""
    counts, commit, get = collections.Counter(), store.commit, store.get

    def counted_commit(one):
        counts[f"commit {one.address.component}"] += 1
        counts.update(f"{'delete' if entry.value is None else 'put'} {entry.kind}" for entry in one.entries)
        return commit(one)

    def counted_get(address, kind, name):
        counts[f"get {kind}"] += 1
        return get(address, kind, name)

    monkeypatch.setattr(store, "commit", counted_commit)
    monkeypatch.setattr(store, "get", counted_get)
    return counts


@in_event_loop
async def test_relayed_tasks_share_their_statements_and_add_no_commit_to_their_runs(request, monkeypatch):
    monkeypatch.setattr("quorate.app.delivery.start_sender.ANSWER_SECONDS", PATIENCE)
    monkeypatch.setattr("quorate.app.delivery.relay.STOP_SECONDS", PATIENCE)
    app, done = q.App("shop"), []
    shop = app.database("shop")

    @app.task
    async def work(number: int) -> None:
        done.append(number)

    async def send(count):
        done.clear()
        async with team.transaction() as transaction:
            for number in range(count):
                await transaction.send(shop, work.start, number)
        await until(lambda: len(done), count)
        await rig.settle()

    async with (
        open_team("asyncpg on postgres", request.getfixturevalue) as team,
        run_app(app, provide={"shop": team.pool}) as rig,
    ):
        await send(1)
        counts = tap_store(monkeypatch, rig.running.store)
        for number in range(TASKS):
            await work.at(timeout=PATIENCE).start(number)
        await rig.settle()
        direct = counts.copy()
        counts.clear()
        statements = tap_statements(monkeypatch)
        await send(TASKS)
    assert [name for name in statements if not name.startswith(("SELECT", "settings"))] == [
        *["INSERT quorate_outbox"] * TASKS, "DELETE quorate_outbox"
    ]  # fmt: skip
    assert counts - direct == {"commit outbox:shop": 2}, "one lists all rows for their deletion, and one is its stop"


@pytest.mark.parametrize("name", ["asyncpg on postgres", "async psycopg on pgbouncer"])
@in_event_loop
async def test_transactional_step_adds_three_statements_and_one_commit(name, request, monkeypatch):
    app = q.App("shop")
    shop = app.database("shop")

    @app.workflow
    class Plain(q.Workflow[None, None]):
        async def run(self, input):
            for _ in range(STEPS):
                await self.book()

        @q.step
        async def book(self) -> None: ...

    @app.workflow
    class Transactional(q.Workflow[None, None]):
        run = Plain.run

        @q.step(transaction=shop, timeout=77)
        async def book(self, connection) -> None: ...

    async def execute_both(id):
        for workflow in Plain, Transactional:
            await workflow.at(id, timeout=PATIENCE).execute(None)
        await rig.settle()

    async with open_team(name, request.getfixturevalue) as team, run_app(app, provide={"shop": team.pool}) as rig:
        await execute_both("first")
        counts, statements = tap_store(monkeypatch, rig.running.store), tap_statements(monkeypatch)
        await execute_both("second")
    assert statements.count("INSERT quorate_marks") == 2 * STEPS
    assert statements.count("timeouts of 77000 ms") == STEPS  # deletions of marks have other timeouts
    assert "SELECT quorate_marks" not in statements
    assert counts["commit Transactional"] == counts["commit Plain"] + STEPS


@in_event_loop
async def test_relay_has_no_statement_for_a_standby_that_does_not_exist(request, monkeypatch):
    shop = create_shop()
    async with (
        open_team("asyncpg on postgres", request.getfixturevalue) as team,
        run_app(shop.app, provide={"db": team.pool}) as rig,
    ):
        relay, statements = shop.database.definition.cls.at(timeout=PATIENCE), tap_statements(monkeypatch)
        async with team.transaction() as transaction:
            await transaction.send(shop.database, shop.Account.at("anna").add, "entry")
        await rig.settle()
        assert (await relay.has_rows([(1, 1)]), await relay.last_rows(), await relay.count_rows({})) == ([False], {}, 0)
        assert await rig.running.databases.measure_outbox("db") == {}
    assert [name for name in statements if name != "SELECT quorate_outbox"] == [
        "INSERT quorate_outbox", "settings", "settings", "DELETE quorate_outbox", *["settings"] * 4
    ]  # fmt: skip
