"""Apps whose workers have no port, or one that nobody can reach."""

import asyncio
import contextlib
import logging
import re

import pytest

import quorate.aio
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from postgres.ledger import KEYS, PATIENCE, command, deposit, make_app
from postgres.setups import role_of
from quorate import ConfigError
from quorate.app.admin.connection import open_admin
from quorate.app.admin.queues import read_queues
from quorate.app.admin.status import read_health, read_status
from quorate.app.placement.watcher import TableWatcher
from quorate.app.tunnel.tunnel import Tunnel
from quorate.testing.processes import reserve_port


def slow(value):
    return pytest.param(value, marks=pytest.mark.slow)


@pytest.fixture(autouse=True)
def prompt(monkeypatch):
    monkeypatch.delenv("QUORATE_APP_STORE", raising=False)
    monkeypatch.setattr("quorate.app.health.checks.PROBE_SECONDS", 0.05)
    monkeypatch.setattr("quorate.app.tunnel.service.RETRY_SECONDS", 0.1)


@pytest.fixture
def closed_port():
    with reserve_port() as reserved:
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@contextlib.asynccontextmanager
async def two_workers(app, url, **options):
    """Yield an operator's connection. Calls in the block come from a process that is not a worker."""
    async with (
        app.run(url, name="w1", ttl=30, **options),
        app.run(url, name="w2", ttl=30, **options),
        app.connect(url),
        quorate.aio.connect(url, timeout=PATIENCE) as client,
        open_admin(client, app.name) as admin,
    ):
        yield admin


async def tunneled_workers(admin):
    return [row["name"] for row in (await read_status(admin))["workers"] if row["tunnel"]]


async def unreachable_reasons(admin):
    reasons = (await read_health(admin, PATIENCE))["health"]["reasons"]
    return [reason["text"] for reason in reasons if reason["kind"] == "unreachable"]


async def transfer_between_all(account):
    await asyncio.gather(*(account(key).transfer("bank", 1) for key in KEYS))
    await until(account("bank").balance, len(KEYS))


@pytest.mark.parametrize("way", ["no port", "closed port", "pgbouncer", slow("other store")])
@in_event_loop
async def test_calls_messages_and_commands_need_no_port(way, postgres, pgbouncer, closed_port, caplog):
    caplog.set_level(logging.INFO, "quorate.app")
    (app, account), url = make_app(), postgres.limited_url()
    url = pgbouncer.route(url) if way == "pgbouncer" else url
    options = {"listen": "none"} if way == "no port" else {"advertise": closed_port}
    store = postgres.limited_url() if way == "other store" else None
    async with two_workers(app, url, store=store, **options) as admin:
        await transfer_between_all(account)
        await until(lambda: tunneled_workers(admin), ["w1", "w2"])
        await until(lambda: unreachable_reasons(admin), [])
        if way == "no port":
            assert not any(running.server._listener._sockets for running in app._running if running.host)
            assert "tunnel: in use for 2 of 2 workers" in await command("status", "--url", url)
    assert caplog.text.count("using the tunnel") == 4, "once for each worker, the caller and the operator"


@in_event_loop
async def test_workers_that_reach_each_other_open_no_tunnel(postgres, monkeypatch):
    (app, account), opened = make_app(), []
    monkeypatch.setattr("quorate.app.transport.peers.CONNECT_SECONDS", PATIENCE)
    monkeypatch.setattr("quorate.app.transport.routes.HEAD_START_TICKS", 1000)
    monkeypatch.setattr(Tunnel, "open", lambda tunnel: opened.append(tunnel))
    async with two_workers(app, postgres.limited_url()) as admin:
        await transfer_between_all(account)
        assert (await unreachable_reasons(admin), await tunneled_workers(admin), opened) == ([], [], [])


@in_event_loop
async def test_worker_with_another_store_keeps_one_connection_for_coordination(postgres):
    url = postgres.limited_url()
    count = f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{role_of(url)}'"
    async with make_app()[0].run(url, store=postgres.limited_url()):
        await until(lambda: asyncio.to_thread(postgres.sql, count), "1")


@pytest.mark.parametrize("lacks", ["the table", slow("its rights")])
def test_health_gives_the_sql_if_the_role_cannot_have_the_tunnel(postgres, closed_port, lacks):
    (app, account), url = make_app(), postgres.limited_url()
    role = role_of(url)
    deposit(url, None, 0)
    if lacks == "the table":
        postgres.sql(f"DROP TABLE {role}.quorate_tunnel", f"REVOKE CREATE ON SCHEMA {role} FROM {role}")
    else:
        postgres.sql(f"REVOKE ALL ON {role}.quorate_tunnel FROM {role}")
    assert deposit(url, None) == 1

    async def main():
        with pytest.raises(ConfigError, match=r"listen='none'.*GRANT"):
            await app.run(url, listen="none").__aenter__()
        async with two_workers(app, url, advertise=closed_port) as admin:
            while not (
                sql := re.search("there is no tunnel.*(GRANT .*;)", "\n".join(await unreachable_reasons(admin)))
            ):
                await asyncio.sleep(0.05)
            assert (await read_status(admin))["no_tunnel"].endswith(sql[1])
            postgres.sql(sql[1])
            await transfer_between_all(account)
            await until(lambda: unreachable_reasons(admin), [])

    asyncio.run(asyncio.wait_for(main(), 3 * PATIENCE))


@in_event_loop
async def test_status_names_a_lasting_failure_of_the_tunnel(postgres, monkeypatch, caplog):
    for name in "IDLE_SECONDS", "REFUSAL_SECONDS", "PERSISTENT_ERROR_SECONDS":
        monkeypatch.setattr(f"quorate.app.tunnel.tunnel.{name}", 0.1)
    (app, _), url = make_app(), postgres.limited_url()

    async def advises_restart():
        return "restart a worker" in ((await read_status(admin))["no_tunnel"] or "")

    async with two_workers(app, url, listen="none") as admin:
        await asyncio.to_thread(postgres.sql, f"DROP TABLE {role_of(url)}.quorate_tunnel")
        await until(advises_restart)
        assert "the tunnel does not work" in caplog.text
        async with app.run(url, listen="none"):
            await until(advises_restart, False)


@in_event_loop
async def test_no_port_is_refused_where_it_cannot_work(postgres, url):
    app, _ = make_app()
    with pytest.raises(ConfigError, match="needs a postgresql:// URL"):
        await app.run(url, listen="none").__aenter__()
    with pytest.raises(ConfigError, match="cannot advertise 'h1' with listen='none'"):
        await app.run(postgres.limited_url(), listen="none", advertise="h1").__aenter__()


@in_event_loop
async def test_on_nodes_the_queue_health_and_the_log_say_why_tasks_wait(url, closed_port, monkeypatch, caplog):
    monkeypatch.setattr(TableWatcher, "replacement_seconds", 0.2)
    app, _ = make_app()

    @app.task
    async def send() -> None: ...

    async def count_reasons():
        return len(await unreachable_reasons(admin))

    def errors():
        return sorted(record.getMessage() for record in caplog.records if record.levelno == logging.ERROR)

    async with two_workers(app, url, advertise=closed_port) as admin:
        await until(count_reasons, 2)
        reasons = await unreachable_reasons(admin)
        assert "w1 cannot reach the address of w2, so tasks and calls that need both of them wait" in reasons[0]
        assert [queue["unreachable"] for queue in (await read_queues(admin))["queues"]] == reasons[:1]
        assert "default unreachable" in await command("queues", "ledger", "--url", url)
        await until(errors, reasons)
