"""The relay, over SQLite. tests/postgres/test_outbox.py has what depends on the driver or the server."""

import asyncio
import contextlib
import itertools

import pytest
import sqlalchemy.orm
from click.testing import CliRunner

import quorate.aio
import quorate.app as q
from app.support.apps.outbox_app import create_shop
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from postgres.teams import open_team
from quorate import ConfigError, InvalidArgument, RequestTimeout
from quorate.app.admin.connection import open_admin
from quorate.app.admin.readers import WorkerReader
from quorate.app.admin.state import Inspector
from quorate.app.admin.status import read_health
from quorate.app.database import relay, selection
from quorate.app.database.drivers import SqlPool, pool_of
from quorate.app.stats.problems import read_problems
from quorate.cli.commands.app import app as app_command
from quorate.testing import run_app


class Till:
    """A shop with its database."""

    def __init__(self, team, shop):
        self.team = team
        vars(self).update(vars(shop))

    async def send(self, *calls, **named):
        """Send each method with its arguments in one transaction, and return the last result."""
        async with self.team.transaction() as transaction:
            return [await transaction.send(self.database, *call, **named) for call in calls][-1]

    async def count(self):
        return (await self.team.execute("SELECT count(*) FROM quorate_outbox"))[0][0]

    def run(self, pool=None, **options):
        return run_app(self.app, provide={"db": pool or self.team.pool}, **options)


@pytest.fixture
def open_till(request):
    @contextlib.asynccontextmanager
    async def open_till(**options):
        async with open_team("alchemy on sqlite", request.getfixturevalue, **options) as team:
            yield Till(team, create_shop())

    return open_till


async def eventually(read, expected):
    while await read() != expected:
        await asyncio.sleep(0.01)


class FaultyPool(SqlPool):
    """Raises before or after the commits of the transactions that write, while ``fault`` says so."""

    dialect = "sqlite"

    def __init__(self, engine):
        super().__init__(pool_of(engine, "db"))
        self.fault, self.statements = "", []

    @contextlib.contextmanager
    def transaction(self, isolation=None, *, writes=True):
        with self.raw.transaction(isolation, writes=writes) as connection:
            execute = connection.execute
            connection.execute = lambda text, *values: self.statements.append(text) or execute(text, *values)
            yield connection
            if writes and self.fault == "before":
                raise OSError("the connection is lost")
        if writes and self.fault == "after":
            raise OSError("the connection is lost")


# Sending


def test_only_an_app_with_a_database_makes_references_while_it_does_not_run():
    shop = create_shop()
    anna, run = shop.Account.at("anna"), shop.Checkout.at("o1")
    for call in (anna.entries, run.status, lambda: asyncio.run(run.result())):
        with pytest.raises(ConfigError, match="the app shop is not running in this process"):
            call()
    with pytest.raises(InvalidArgument, match="wrong type"):
        shop.Render.at("seven")


def test_names_of_databases_are_checked():
    app = create_shop().app
    with pytest.raises(ConfigError, match="has a database db already"):
        app.database("db")
    with pytest.raises(ConfigError, match="invalid name of a database URL: use"):
        app.database("postgresql://anna:hidden@db/shop")


@in_event_loop
async def test_enqueue_in_a_transaction_advises_send(open_till):
    async with open_till() as till:

        @till.app.task(transaction=till.database, retry=q.Retry(attempts=1))
        def book(connection) -> None:
            book.enqueue()

        async with till.run() as rig:
            with pytest.raises(q.StepFailed, match=r"ConfigError: .* write `DATABASE.send\(connection, book.start"):
                await book.execute()
            assert (await rig.running.tasks.store.count(0.0))["book"].by_state == {"failed": 1}


@in_event_loop
async def test_worker_needs_the_resource():
    for provide, text in ({"other": 1}, "the database db needs a resource"), ({"db": 1}, "unsupported pool of type"):
        with pytest.raises(ConfigError, match=text):
            async with run_app(create_shop().app, provide=provide):
                pass


@in_event_loop
async def test_two_names_for_one_database_relay_each_row_once(open_till, monkeypatch):
    """An app needs two names if it has both plain and async transactional steps."""
    commit, may_commit = relay.OutboxRelay._commit, asyncio.Event()

    async def commit_late(self, *arguments, **named):
        if self._name == "db":
            reading.append(True)
            await may_commit.wait()
        await commit(self, *arguments, **named)

    reading = []
    monkeypatch.setattr(relay.OutboxRelay, "_commit", commit_late)
    async with open_till() as till:
        other, anna = till.app.database("other"), till.Account.at("anna")
        async with run_app(till.app, provide={"db": till.team.pool, "other": till.team.pool}) as rig:
            await rig.settle()
            await till.send((anna.add, "first"))
            await until(lambda: bool(reading))
            async with till.team.transaction() as transaction:
                await transaction.send(other, anna.add, "second")
            await rig.running.databases.relays["other"].catch_up()
            may_commit.set()
            await rig.settle()
            assert sorted(await anna.entries()) == ["first", "second"]


@in_event_loop
async def test_idle_relay_forgets_a_receiver_whose_delivery_it_has_missed(open_till):
    async with open_till() as till, till.run() as rig:
        await rig.settle()
        idle_relay = rig.running.databases.relays["db"]
        idle_relay._in_flight.add("Account", b"anna", 1)
        await idle_relay.catch_up()
        assert idle_relay._in_flight.receivers == {}


@pytest.mark.parametrize("options", [{}, {"poolclass": sqlalchemy.StaticPool}])
@in_event_loop
async def test_engine_without_a_connection_for_each_transaction_is_refused(options):
    """The relay would find no tables, or roll back the transactions of others."""
    shop, engine = create_shop(), sqlalchemy.create_engine("sqlite://", **options)
    for resource in engine, sqlalchemy.orm.sessionmaker(engine):
        with pytest.raises(ConfigError, match=r"its \w+Pool does not give each transaction a connection: .* a file"):
            async with run_app(shop.app, provide={"db": resource}):
                pass


@in_event_loop
async def test_task_in_place_of_its_start_is_explained(open_till):
    async with open_till() as till:
        for target in till.double, till.double.at("a"), till.Checkout.at("a"):
            with pytest.raises(InvalidArgument, match=r"pass its \.start"):
                await till.send((target, 1))


@in_event_loop
async def test_cancel_of_a_task_can_be_sent_and_be_a_compensation(open_till):
    async with open_till() as till:

        @till.app.workflow(slots=1)
        class Order(q.Workflow[str, None]):
            async def run(self, id: str) -> None:
                self.on_failure(till.double.at(id).cancel)
                await self.sleep(7200)

        a, b = (till.double.at(id, after=3600) for id in "ab")
        await till.send((a.start, 1), (b.start, 1), (a.cancel,))
        async with till.run() as rig:
            await rig.settle()
            await Order.at("f").start("b")
            await rig.settle()
            await Order.at("f").cancel()
            await rig.settle()
            assert [(await run.status()).status for run in (a, b)] == ["canceled"] * 2


def test_schema_command_prints_the_sql():
    target = "app.support.apps.outbox_app:app"
    assert "REVOKE ALL" in CliRunner().invoke(app_command, ["schema", target]).output
    output = CliRunner().invoke(app_command, ["schema", target, "--dialect", "sqlite"]).output
    assert output == "".join(f"{statement};\n" for statement in create_shop().database.schema("sqlite"))


@in_event_loop
async def test_headers_daemons_and_other_keys_travel_in_rows(open_till):
    async with open_till() as till, till.run() as rig:
        with q.headers(user="anna"):
            await till.send((till.Log.at(worker="test").add, "a"), (till.Render.at(7).add, "b"))
        await rig.settle()
        assert (await till.Log.at(worker="test").entries(), await till.Render.at(7).entries()) == (["a"], ["b"])
        assert till.headers == [{"user": "anna"}] * 2


@in_event_loop
async def test_tasks_are_sent_while_the_app_does_not_run(open_till):
    async with open_till() as till:
        first = await till.send((till.double.start, 4), plus=1)
        second = await till.send((till.double.at("mine", group="acme", after=5).start, 5))
        with pytest.raises(InvalidArgument, match="number: Expected `int`"):
            await till.send((till.double.start, "4"))
        async with till.run() as rig:
            assert await first.result() == 9
            await rig.clock.advance(10)
            assert (second.id, await till.double.at("mine").result(missing="wait")) == ("mine", 10)


@in_event_loop
async def test_after_and_deadline_count_from_send(open_till):
    async with open_till() as till, till.run() as rig:
        async with till.team.transaction() as transaction:
            late = await transaction.send(till.database, till.Checkout.at("late").start, 5, after=100)
            short = await transaction.send(till.database, till.Checkout.at("short").start, 5, deadline=30)
            await rig.clock.advance(70)
        await rig.clock.advance(29)
        assert ((await late.status()).status, (await short.status()).status) == ("queued", "canceled")
        await rig.clock.advance(1)
        assert (await late.status()).status == "completed"


@in_event_loop
async def test_result_waits_for_a_run_that_is_not_started_yet(open_till):
    async with open_till() as till, till.run():
        async with till.team.transaction() as transaction:
            run = await transaction.send(till.database, till.Checkout.at("o1").start, 5)
            waiting = asyncio.gather(run.result(), till.Checkout.at("o1").result(missing="wait"))
            with pytest.raises(RequestTimeout, match="has not been started within the timeout"):
                await run.result(timeout=0.05)
            for handle, options in (run, {"missing": "raise"}), (till.Checkout.at("o1"), {}):
                with pytest.raises(q.NoSuchRun):
                    await handle.result(**options)
            with pytest.raises(InvalidArgument, match="invalid missing='soon'"):
                run.result(missing="soon")
        assert await waiting == [5, 5]
        assert "cannot wait for a run that is missing" in await till.Follow.at("f").execute("o1")


# Exactly once


@in_event_loop
async def test_start_needs_a_message_only_beside_other_rows_for_its_run(open_till, monkeypatch):
    monkeypatch.setattr("quorate.app.delivery.start_sender.ANSWER_SECONDS", 60.0)
    stored, convert = [], relay.OutboxRelay._message_to_store
    monkeypatch.setattr(
        relay.OutboxRelay, "_message_to_store", lambda self, row: stored.append(row.message.key) or convert(self, row)
    )
    async with open_till() as till, till.run(workers=2) as rig:
        late = till.double.at("late", after=3600)
        await till.send(
            (till.double.at("a").start, 1), (till.Checkout.at("b").start, 5), (late.start, 1), (late.cancel,)
        )
        await rig.settle()
        assert (await till.double.at("a").result(), await till.Checkout.at("b").result()) == (2, 5)
        assert (stored, (await late.status()).status, await till.count()) == ([b"late"], "canceled", 0)


@in_event_loop
async def test_relay_that_may_have_a_successor_sends_no_start(open_till, monkeypatch):
    """The successor may have made a message of an earlier row for that run."""
    async with open_till() as till, till.run() as rig:
        with monkeypatch.context() as patch:
            patch.setattr(rig.running.databases, "has_session", lambda: False)
            run = await till.send((till.double.start, 1))
            await rig.settle()
            assert await till.count() == 1
        assert await run.result() == 2


@in_event_loop
async def test_later_row_waits_for_the_answer_to_a_start(open_till):
    async with open_till() as till:
        may_start, methods = asyncio.Event(), []

        @till.app.middleware
        async def hold_start(call, proceed):
            methods.append(call.method)
            if call.method == "start":
                await may_start.wait()
                if methods.count("start") == 1:
                    raise OSError("try again")
            return await proceed()

        async with till.run() as rig:
            await till.send(((run := till.Checkout.at("a")).start, 0))
            await until(lambda: methods, ["start"])
            await till.send((run.cancel,), (till.Account.at("anna").add, "passes"))
            await until(lambda: "add" in methods)
            may_start.set()
            await rig.settle()
            assert (await run.status()).status == "canceled"


@in_event_loop
async def test_worker_stops_without_waiting_for_the_check_of_a_row(open_till, monkeypatch, caplog):
    """The relay answers that check, and may have stopped just before it."""
    checks = []

    async def get_no_answer(*arguments):
        checks.append(arguments)
        await asyncio.Future()

    async with open_till() as till, till.run(workers=1) as rig:
        monkeypatch.setattr(rig.workers[0].host.inbox.sources, "_read", get_no_answer)
        await till.send((till.Checkout.at("a").start, 2))
        await until(lambda: bool(checks))
        await rig.workers.pop().__aexit__()
        assert "was interrupted" not in caplog.text
        await rig.start_worker()
        assert await till.Checkout.at("a").result(missing="wait") == 2


@pytest.mark.parametrize("has_crashed", [False, True])
@in_event_loop
async def test_runs_from_a_dropped_database_are_erased_unless_their_rows_may_remain(
    open_till, has_crashed, monkeypatch
):
    monkeypatch.setattr("quorate.app.delivery.relay.STOP_SECONDS", 60.0)  # a slower stop counts as a crash
    async with open_till() as till, till.run(workers=1) as rig:
        assert await (await till.send((till.Checkout.at("o1").start, 5))).result() == 5
        await rig.settle()
        await (rig.kill(rig.workers[0]) if has_crashed else rig.workers.pop().__aexit__())
        del till.app.databases["db"], till.app.definitions["outbox:db"]
        await rig._start_worker()  # start_worker() would wait for a host of each component
        await till.Checkout.at("o1").status()
        await rig.clock.advance(61)
        with contextlib.nullcontext() if has_crashed else pytest.raises(q.NoSuchRun):
            await till.Checkout.at("o1").status()


@pytest.mark.parametrize("fault", ["before", "after"])
@in_event_loop
async def test_row_takes_effect_once_although_its_deletion_fails_for_longer_than_any_retention(
    open_till, fault, monkeypatch
):
    monkeypatch.setattr("quorate.app.workflows.journal.retention.ROW_PAUSES_SECONDS", ())
    async with open_till() as till, till.run(pool := FaultyPool(till.team.pool), workers=2) as rig:
        pool.fault, anna = fault, till.Account.at("anna")
        run = await till.send((anna.add, "once"), (till.Checkout.at("o1").start, 5))
        assert await run.result() == 5
        await rig.settle()  # the run can end before the relay has recorded its start
        await rig.kill(next(worker for worker in rig.workers if worker.databases.relays))
        await rig.clock.advance(3 * 86_400)
        assert await till.count() == (2 if fault == "before" else 0)
        assert "OSError: the connection is lost" in (await rig.running.health())["outbox:db"]
        pool.fault = ""
        await till.send((anna.add, "next"))
        await rig.settle()
        assert (await anna.entries(), await till.count(), await rig.running.health()) == (["once", "next"], 0, {})
        await rig.clock.advance(3600)  # the erasure has waited for the deletion
        with pytest.raises(q.NoSuchRun):
            await run.status()


@in_event_loop
async def test_new_row_with_the_number_of_a_relayed_one_is_delivered(open_till):
    """That happens after a restore, and in SQLite whenever the table was empty."""
    async with open_till() as till, till.run(pool := FaultyPool(till.team.pool)) as rig:
        pool.fault, anna = "after", till.Account.at("anna")
        await till.send((anna.add, "first"))
        await rig.settle()
        await till.send((anna.add, "second"))
        assert await till.team.execute("SELECT number FROM quorate_outbox") == [(1,)]
        pool.fault = ""
        await rig.settle()
        await eventually(anna.entries, ["first", "second"])


@in_event_loop
async def test_rows_keep_their_order_through_crashes_of_the_relay(open_till, monkeypatch):
    monkeypatch.setattr(relay, "PAGE_ROWS", 7)
    async with open_till() as till, till.run() as rig:
        entries = [str(number) for number in range(150)]
        await till.send(*[(till.Account.at(key).add, entry) for entry in entries for key in "ab"])
        while count := await till.count():
            await rig.crash(till.app.definitions["outbox:db"].cls.at())
            while await till.count() == count:
                await asyncio.sleep(0.001)
        await rig.settle()
        assert [await till.Account.at(key).entries() for key in "ab"] == [entries] * 2


@in_event_loop
async def test_apps_share_a_database(open_till):
    async with open_till() as till:
        other = Till(till.team, create_shop("other"))
        await till.send((till.Account.at("anna").add, "shop"))
        await other.send((other.Account.at("anna").add, "other"))
        for one, left in (till, 1), (other, 0):
            async with one.run():
                assert (await one.Account.at("anna").entries(), await till.count()) == ([one.app.name], left)


@in_event_loop
async def test_rows_that_exceed_a_commit_together_are_spread_over_several(open_till):
    async with open_till() as till, till.run() as rig:
        await till.send(*[(till.Account.at(key).add, key * 600_000) for key in "abcd"])
        await rig.settle()
        assert [await till.Account.at(key).entries() == [key * 600_000] for key in "abcd"] == [True] * 4


# Receivers that hold up only their own rows


@in_event_loop
async def test_rows_wait_in_the_table_for_a_pool_without_workers(open_till):
    async def problems():
        rows = await read_problems(running.client)
        return [(problem.action, problem.error) for problem in itertools.chain(*rows.values())]

    async with open_till() as till, quorate.aio.local() as client:
        await till.send(*[(till.Render.at(number % 3).add, str(number)) for number in range(300)])
        await till.team.execute("UPDATE quorate_outbox SET sent_at = sent_at - 600")
        pool = FaultyPool(till.team.pool)
        async with till.app.run(client, provide={"db": pool}) as running, open_admin(client, "shop") as admin:
            assert await (await till.send((till.Checkout.at("o1").start, 5))).result() == 5
            await eventually(till.count, 300)
            assert sum(text.startswith("SELECT number, id, component") for text in pool.statements) == 1
            await eventually(problems, [("relay to Render", "no worker hosts Render: start one")])
            assert "outbox:db has 300 waiting messages, the oldest for 10 min" in str(await read_health(admin, 60.0))
            async with till.app.run(client, name="gpu", labels=["gpu"], provide={"db": till.team.pool}):
                await eventually(till.Render.at(2).entries, [str(number) for number in range(2, 300, 3)])


@in_event_loop
async def test_obstacle_that_a_crashed_relay_has_reported_ends_with_it(open_till):
    async with open_till() as till:
        await till.send((till.Checkout.at("o1").start, 5))
        await till.team.execute("UPDATE quorate_outbox SET format = 3")
        async with till.run() as rig:
            problems = rig.running.host.environment.problems
            assert not problems.is_empty
            async with till.team.transaction() as transaction:
                await transaction.execute("DELETE FROM quorate_outbox")
                rig.running.databases.relays["db"]._poll_task.cancel()
            await rig.crash(till.app.definitions["outbox:db"].cls.at())
            await rig.settle()
            assert problems.is_empty


@in_event_loop
async def test_slow_receivers_hold_up_only_their_own_rows(open_till, monkeypatch):
    monkeypatch.setattr(selection, "PAGE_ROWS", 8)
    monkeypatch.setattr(selection, "SEARCH_PAGES", 2)
    monkeypatch.setattr("quorate.app.delivery.in_flight.RECEIVER_MESSAGES_MAX", 4)
    monkeypatch.setattr("quorate.app.delivery.in_flight.COMPONENT_MESSAGES_MAX", 10)
    async with open_till() as till, till.run() as rig:
        entries, slow = [str(number) for number in range(20)], [till.Account.at(f"slow {key}") for key in "abcde"]
        await till.send(*[(account.add, entry) for account in slow for entry in entries])
        for key in ("anna", "zoe"):
            await till.send((till.Account.at(key).add, "1"), (till.Account.at(key).add, "2"))
            await eventually(till.Account.at(key).entries, ["1", "2"])
        await rig.crash(till.app.definitions["outbox:db"].cls.at())  # the next instance counts what is in flight
        assert await (await till.send((till.Checkout.at("o1").start, 5))).result() == 5
        assert await till.count() >= 100 - 10 - len(slow)
        till.gate.set()
        await rig.settle()
        assert [await account.entries() for account in slow] == [entries] * 5


@in_event_loop
async def test_receivers_in_flight_are_bounded_for_each_component(open_till, monkeypatch):
    monkeypatch.setattr("quorate.app.delivery.in_flight.RECEIVERS_MAX", 5)
    async with open_till() as till, till.run() as rig:
        await till.send(*[(till.Account.at(f"slow {number}").add, "x") for number in range(20)])
        assert await (await till.send((till.Checkout.at("o1").start, 5))).result() == 5
        await eventually(till.count, 15)
        till.gate.set()
        await rig.settle()
        assert (len(till.headers), await till.count()) == (20, 0)


@in_event_loop
async def test_rows_wait_for_code_that_knows_their_method_and_later_ones_stay_behind_them(open_till):
    async with open_till() as till, quorate.aio.local() as client:
        old, provide = create_shop(has_refunds=False), {"db": till.team.pool}
        anna, ben = till.Account.at("anna"), till.Account.at("ben")
        await till.send((anna.add, "1"), (anna.refund, "2"), (anna.add, "3"), (ben.add, "4"))
        async with old.app.run(client, provide=provide):
            await eventually(old.Account.at("ben").entries, ["4"])
            await eventually(till.count, 2)
        async with till.app.run(client, provide=provide):
            await eventually(anna.entries, ["1", "refund 2", "3"])


@pytest.mark.parametrize(
    ("change", "obstacle"),
    [
        ("component = 'Invoice'", "has no Invoice that takes messages"),
        ("component = 'outbox:db'", "has no outbox:db.start() that"),
        ("method = 'terminate'", "has no Checkout.terminate() that"),
        ("method = 'status'", "has no Checkout.status() that"),
        ("id = 'x'", "row 1 has the id 'x', which is not a number"),
        ("format = 3", "row 1 has the format 3: upgrade Quorate"),
        ("message = zeroblob(9000000)", "9,000,000 bytes, which do not fit"),
    ],
)
@in_event_loop
async def test_row_that_this_app_cannot_deliver_stays_in_the_table(open_till, change, obstacle):
    async with open_till() as till:
        await till.send((till.Checkout.at("o1").start, 5), (till.Checkout.at("o2").start, 6))
        await till.team.execute(f"UPDATE quorate_outbox SET {change} WHERE number = 1")
        async with till.run() as rig:
            assert (await till.Checkout.at("o2").result(), await till.count()) == (6, 1)
            assert obstacle in str(rig.running.databases.relays["db"]._obstacles)


# Rows that are set aside


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("message = x'c1'", "the row cannot be decoded"),
        ("message = 'text'", "the row cannot be decoded"),
        ("receiver = x'ff'", "the row cannot be decoded"),
        ("message = x'93c40391a178c0c400'", "input: Expected `int`, got `str`"),
        ("receiver = CAST('started' AS blob)", "was started with another input"),
    ],
)
@in_event_loop
async def test_bad_row_is_set_aside_at_once_and_can_be_retried_or_dropped(open_till, change, error):
    async def listed():
        return [(one["state"], one["method"]) for one in (await inspector.messages(None, None, 10))["messages"]]

    async with open_till() as till, till.run() as rig, open_admin(rig.client, "shop") as admin:
        inspector = Inspector(admin, WorkerReader(admin))
        await till.Checkout.at("started").start(0)
        async with till.team.transaction() as transaction:
            await transaction.send(till.database, till.Checkout.at("o1").start, 5)
            await transaction.execute(f"UPDATE quorate_outbox SET {change}")
            await transaction.send(till.database, till.Checkout.at("o1").start, 6)
        await rig.settle()
        assert (await till.Checkout.at("o1").result(), await till.count()) == (6, 0)
        assert error in (await inspector.messages("outbox:db", None, 10))["messages"][0]["error"]
        assert "outbox:db has 1 set-aside message" in str(await read_health(admin, 60.0))
        assert await inspector.settle("outbox:db", "all", "retry") == 1
        await rig.settle()
        assert [method for _, method in await listed()] == ["start"]
        assert await inspector.settle("outbox:db", "all", "drop", waiting=True) == 1
        assert await listed() == []


@in_event_loop
async def test_missing_table_shows_in_health_until_it_is_created(open_till):
    async with open_till(has_tables=False) as till, till.run() as rig:
        await rig.settle()
        assert "quorate app schema" in (await rig.running.health())["outbox:db"]
        await till.database.create_tables(till.team.pool)
        await rig.settle()
        assert await rig.running.health() == {}
