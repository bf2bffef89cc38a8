"""Nothing that has the URL of a copy acts on the original, although the copy names the original's workers."""

import asyncio
import contextlib

import pytest

from backends.servers import ETCD, _ask
from backends.setups import cluster_of
from cli.running import invoke
from console.test_pages import visit
from postgres import copying
from postgres.ledger import PATIENCE, command, deposit, eventually, make_app
from quorate import aio
from quorate.app.admin.connection import open_admin
from quorate.app.admin.queues import read_queues
from quorate.app.admin.readers import WorkerReader
from quorate.app.admin.status import read_health
from quorate.app.sync import SyncRunning
from quorate.errors import ConfigError, QuorateError, Unreachable
from quorate.postgres.url import parse_url


def slow(*values):
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


@pytest.fixture
def deployment(request, postgres, tmp_path):
    with contextlib.ExitStack() as stack:
        yield request.param(stack, postgres, tmp_path)


class Shop:
    """The ledger with a task and a subscription. ``seen`` has what they have received in this deployment."""

    def __init__(self):
        self.app, self.account = make_app()
        self.seen = []

        @self.app.task
        async def mail(to: str) -> None:
            self.seen.append(to)

        @self.app.on("news")
        async def read_news(text: str) -> None:
            self.seen.append(text)

        self.mail = mail


EVERY_COPY = [
    copying.dump,
    copying.node_files,
    *slow(copying.other_schema, copying.template, copying.database_files, copying.promoted_standby),
    *slow(copying.node_backup, copying.etcd_files, copying.zookeeper_files, copying.consul_snapshot),
]


@pytest.mark.parametrize("deployment", EVERY_COPY, indirect=True)
def test_callers_and_operators_of_a_copy_do_not_reach_the_original(deployment, patient_handshakes):
    (url, copy), production, staging = deployment, Shop(), Shop()

    async def main():
        async with production.app.run(url.replace(copying.SHORT_PAUSE, "max_lease=60"), ttl=30):
            await production.account("anna").deposit(100)
            await production.mail.at("later", after=3600, timeout=PATIENCE).start("anna")
            copied = await asyncio.to_thread(copy)
            await production.mail.at("new", after=3600, timeout=PATIENCE).start("ben")
            async with (
                staging.app.connect(copied),
                aio.connect(copied, timeout=PATIENCE) as client,
                open_admin(client, "ledger") as admin,
            ):
                assert (await read_queues(admin))["queues"][0]["delayed"] == 1
                outcomes = await asyncio.gather(
                    staging.account("anna", timeout=0.3).deposit(1),
                    staging.account("anna", timeout=0.3).balance(),
                    staging.mail.at("now", timeout=0.3).start("staging"),
                    staging.mail.at("later", timeout=0.3).cancel(),
                    WorkerReader(admin).keys("Account", b"", 1),
                    return_exceptions=True,
                )
                assert all(isinstance(outcome, Unreachable) for outcome in outcomes), outcomes
                assert "another copy of the app" in str(outcomes[-1]) or not admin.table.workers
                assert await staging.app.broadcast("news", "staging") == 0
            assert await production.account("anna").balance() == 100
            assert (await production.mail.at("later", timeout=PATIENCE).status()).status == "queued"
            assert production.seen == []

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("deployment", [copying.dump, copying.database_files, copying.node_backup], indirect=True)
def test_commands_and_workers_of_a_copy_act_on_the_copy(deployment):
    (url, copy), production, staging = deployment, Shop(), Shop()

    async def main():
        async with production.app.run(url, name="production"):
            await production.account("anna").deposit(100)
            await production.mail.at("later", after=3600, timeout=PATIENCE).start("anna")
            copied = await asyncio.to_thread(copy)
            cancel = ["runs", "cancel", "ledger", "--queue", "default", "--yes", "--url", copied]
            first_cancel = asyncio.ensure_future(command(*cancel))
            async with staging.app.run(copied, name="staging"):
                await staging.account("anna").transfer("ben", 30)
                await eventually(staging.account("ben").balance, 30)
                await staging.mail.at("now", timeout=PATIENCE).start("staging")
                await staging.mail.at("now", timeout=PATIENCE).result()
                await first_cancel
                await command(*cancel)
                assert (await staging.mail.at("later", timeout=PATIENCE).status()).status == "canceled"
            assert [await production.account(name).balance() for name in ("anna", "ben")] == [100, 0]
            assert (await production.mail.at("later", timeout=PATIENCE).status()).status == "queued"
            assert (production.seen, staging.seen) == ([], ["staging"])

    asyncio.run(main())


@pytest.mark.parametrize("deployment", [copying.dump, *slow(copying.node_files, copying.node_backup)], indirect=True)
def test_worker_of_a_copy_refuses_the_store_of_the_original(deployment, postgres, patient_handshakes):
    (url, copy), (app, account) = deployment, make_app()
    store = url if url.startswith("postgres") else postgres.store_url()

    async def main():
        async with app.run(url, store=store):
            await account("anna").deposit(100)
            copied = await asyncio.to_thread(copy)
            with pytest.raises(ConfigError, match="another copy of the app"):
                await asyncio.to_thread(deposit, copied, store)
            assert await account("anna").deposit(1) == 101

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("deployment", [copying.dump], indirect=True)
def test_worker_of_a_copy_refuses_the_store_of_an_original_without_ports(deployment, postgres):
    (url, copy), (app, account), store = deployment, make_app(), postgres.store_url()

    async def main():
        async with app.run(url, store=store, listen="none"), make_app()[0].run(url, store=store, listen="none"):
            await account("anna").deposit(100)
            copied = await asyncio.to_thread(copy)
            with pytest.raises(ConfigError, match="another copy of the app ledger, whose worker runs without a port"):
                await asyncio.to_thread(deposit, copied, store)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("deployment", [copying.dump, copying.node_backup], indirect=True)
def test_commands_of_a_copy_refuse_the_store_of_the_original(deployment, postgres, tmp_path):
    (url, copy), (app, account) = deployment, make_app()
    store, file = url if url.startswith("postgres") else postgres.store_url(), str(tmp_path / "export")
    deposit(url, store, 1)
    assert invoke("app", "export", "ledger", file, "--url", url, "--store", store, cwd=tmp_path).exit_code == 0
    copied = copy()
    with SyncRunning(lambda: app.run(url, store=store)) as running:
        running.call(account("anna").deposit(99))
        for verb, *arguments in (
            ["remove", "--yes"], ["import", file, "--replace"], ["migrate", "--slots", "Account=2"],
            ["export", f"{file}-2"],
        ):  # fmt: skip
            result = invoke("app", verb, "ledger", *arguments, "--url", copied, "--store", store, cwd=tmp_path)
            assert "another copy of the app" in " ".join(result.output.split()), verb
        assert running.call(account("anna").deposit(1)) == 101


@pytest.mark.slow
@pytest.mark.parametrize("deployment", [copying.node_backup], indirect=True)
def test_restored_cluster_runs_with_a_copy_of_the_store_or_in_place_of_the_original(deployment, postgres):
    (url, copy), (app, account), store = deployment, make_app(), postgres.store_url()

    async def main():
        async with app.run(url, store=store):
            await account("anna").deposit(100)
            copied = await asyncio.to_thread(copy)
            await asyncio.to_thread(clone.follow, postgres)
            async with aio.connect(copied) as client:
                await eventually(lambda: client.count(prefix=".quorate/app/ledger/live/workers/"), 0)
            assert (
                await asyncio.to_thread(deposit, copied, store.replace(f":{postgres.port}/", f":{clone.port}/")) == 101
            )
        return copied

    with copying.Clone(postgres) as clone:
        assert deposit(asyncio.run(main()), store, 5) == 105


@pytest.mark.slow
def test_export_names_no_worker_and_no_store(postgres, tmp_path):
    url, copied, file, (app, account) = postgres.store_url(), postgres.store_url(), str(tmp_path / "export"), make_app()
    deposit(url, None, 100)

    async def main():
        await command("export", "ledger", file, "--url", url)
        async with app.run(url):
            await command("import", "ledger", file, "--url", copied)
            assert (await asyncio.to_thread(deposit, copied, None), await account("anna").balance()) == (101, 100)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("deployment", [copying.dump], indirect=True)
def test_run_of_a_copy_is_shown_although_its_owner_is_elsewhere(deployment, tmp_path):
    (url, copy), shop = deployment, Shop()
    with SyncRunning(lambda: shop.app.run(url)) as running:
        running.call(shop.mail.at("later", after=3600, timeout=PATIENCE).start("anna"))
        copied = copy()
        running.call(shop.mail.at("later", timeout=PATIENCE).cancel())
        result = invoke("app", "runs", "show", "ledger", "mail", "later", "--url", copied, cwd=tmp_path)
        assert "status: queued" in result.output


# Other addresses of one database


def other_spelling(stack, postgres, folder):
    url = postgres.store_url()
    return url, lambda: url.replace("127.0.0.1", "localhost")


def other_port(stack, postgres, folder):
    former = stack.enter_context(copying.Clone(postgres))
    url, copy = copying.database_files(stack, former, folder)

    def move():
        moved = copy()
        former.stop()
        return moved

    return url, move


async def leave_state(url):
    shop = Shop()
    async with shop.app.run(url):
        await shop.account("anna").deposit(100)
        await shop.account("anna").plan_bonus(3600)
        assert [run async for run in shop.app.runs(shop.mail)] == []  # waits for the index, which lists need
        await shop.mail.at("later", after=3600, timeout=PATIENCE).start("anna")


@pytest.mark.parametrize("deployment", [other_spelling, *slow(copying.dump, other_port)], indirect=True)
def test_state_is_found_at_the_given_url_without_workers(deployment, tmp_path, monkeypatch):
    monkeypatch.setattr("quorate.app.indexes.client.READY_SECONDS", PATIENCE)
    url, move = deployment
    asyncio.run(leave_state(url))
    moved = move()
    for words, expected in {
        "status ledger --json": parse_url(moved).shown,
        "queues ledger --json": '"delayed": 1',
        "runs list ledger mail": "later",
        "runs show ledger mail later": "queued",
        "keys ledger Account": "anna",
        "state get ledger Account anna": "100",
        "reminders ledger": "bonus",
        "messages ledger": "",
        "export ledger file": "exported",
    }.items():
        result = invoke("app", *words.split(), "--url", moved, cwd=tmp_path)
        assert result.exit_code == 0 or words.startswith("status"), result.output
        assert expected in result.output
        assert parse_url(url).shown not in result.output
    with visit(moved) as http:
        for page, expected in {"/app": parse_url(moved).shown, "/tasks": "mail", "/runs": "later"}.items():
            assert expected in (text := http.get(page).text), page
            assert parse_url(url).shown not in text


def test_caller_reaches_the_worker_by_any_url_and_with_a_role_that_only_reads(postgres, pgbouncer):
    url, (app, account) = postgres.store_url("spelled"), make_app()

    async def read_balance(url):
        app, account = make_app()
        async with app.connect(url):
            return await account("anna").balance()

    async def main():
        async with app.run(url, store=pgbouncer.store_url("spelled"), ttl=30):
            await account("anna").deposit(100)
            postgres.sql(
                f"CREATE ROLE onlooker LOGIN PASSWORD '{postgres.password}'; GRANT USAGE ON SCHEMA spelled TO onlooker;"
                "GRANT SELECT ON ALL TABLES IN SCHEMA spelled TO onlooker"
            )
            assert await read_balance(url.replace("127.0.0.1", "localhost")) == 100
            assert await read_balance(pgbouncer.store_url("spelled")) == 100
            assert await read_balance(url.replace("//postgres:", "//onlooker:")) == 100
            await asyncio.to_thread(postgres.restart)
            assert await read_balance(url) == 100

    asyncio.run(main())


@pytest.mark.parametrize(
    ("setting", "ttl"),
    [
        ("default_transaction_read_only = on", 60),
        pytest.param("synchronous_standby_names = absent", 5, marks=pytest.mark.slow),
        pytest.param("synchronous_standby_names = absent", 60, marks=pytest.mark.slow),
    ],
)
def test_outage_is_reported_although_it_keeps_the_worker_from_writing_its_stamp(postgres, setting, ttl, monkeypatch):
    (app, account), url = make_app(), postgres.store_url()
    monkeypatch.setattr("quorate.app.health.monitor.PROBE_SECONDS", 0.5)

    async def read_store_state():
        async with aio.connect(url) as client, open_admin(client, "ledger") as admin:
            return (await read_health(admin, 1.0))["store"]["state"]

    async def main():
        async with app.run(url, ttl=ttl, stop_seconds=0.1):
            await account("anna").deposit(1)
            postgres.sql(f"ALTER SYSTEM SET {setting}", "SELECT pg_reload_conf()")
            try:
                await eventually(read_store_state, "down")
            finally:
                postgres.sql(f"ALTER SYSTEM RESET {setting.split()[0]}", "SELECT pg_reload_conf()")

    asyncio.run(main())


@pytest.mark.slow
def test_new_caller_reads_while_etcd_is_too_full_for_a_stamp():
    (app, own_account), (caller, account) = make_app(), make_app()

    async def main(etcd):
        async with app.run(etcd.url, ttl=60, stop_seconds=0.1):
            await own_account("anna").deposit(1)
            _ask(etcd.members[0], "/v3/maintenance/alarm", b'{"action": "ACTIVATE", "alarm": "NOSPACE"}')
            with pytest.raises(QuorateError, match="space"):
                await own_account("ben").add(1)
            async with caller.connect(etcd.url):
                assert await account("anna").balance() == 1

    with cluster_of(ETCD) as etcd:
        asyncio.run(main(etcd))
