"""Apps on each set-up, and on hosts, networks and roles that limit their connections."""

import asyncio
import logging
import re

import pytest

from postgres.ledger import KEYS, PATIENCE, command, deposit, eventually, make_app
from postgres.proxy import Firewall
from postgres.setups import limited_role, role_of, silent_host
from postgres.test_conformance import bare_store
from postgres.test_shared_server import locked, wait
from quorate.app.state.store import Address
from quorate.errors import AccessDenied, Unreachable

pytestmark = pytest.mark.slow
app, account = make_app()


def test_transfers_survive_the_fault_of_each_setup(setup, url, caplog):
    sent = dict.fromkeys(KEYS, 0)

    async def pay(key, done):
        while not done.is_set():
            await account(key).transfer("bank", 1)
            sent[key] += 1
            await asyncio.sleep(0.02)

    async def main():
        async with setup() as (store, disturb), app.run(url, store=store, ttl=PATIENCE):
            done = asyncio.Event()
            payers = asyncio.gather(*(pay(key, done) for key in KEYS))
            await account("ben").deposit(1)
            await disturb()
            assert await account("ben").deposit(1) == 2
            done.set()
            await payers
            assert {key: -await account(key).balance() for key in KEYS} == sent
            await eventually(account("bank").balance, sum(sent.values()))

    asyncio.run(main())
    assert "went back" not in caplog.text
    assert "joins again" not in caplog.text


@pytest.mark.parametrize("form", ["{user}@{silent},{real}/postgres?", "{user}@/postgres?host={silent}&host={real}&"])
def test_silent_first_host_does_not_hide_the_second(postgres, url, form):
    with silent_host() as silent:
        store = form.format(user=postgres.url.partition("@")[0], silent=silent, real=f"127.0.0.1:{postgres.port}")
        assert deposit(url, f"{store}schema={role_of(postgres.store_url())}&connect_timeout=600") == 1


def test_silent_hosts_are_an_outage_of_the_store(postgres, url):
    outage = pytest.raises(Unreachable, match=r"the store .* is unavailable: it did not answer in time")
    with silent_host() as first, silent_host() as second, outage:
        deposit(url, f"postgresql://anna@{first},{second}/shop?connect_timeout=0.1")


def test_plain_calls_succeed_after_a_firewall_has_dropped_idle_connections(postgres, url, monkeypatch):
    monkeypatch.setattr("quorate.postgres.pool.TEST_AFTER_IDLE_SECONDS", 0.0)

    async def main():
        async with (
            Firewall(postgres, postgres.store_url()) as firewall,
            app.run(url, store=f"{firewall.url}&timeout=600", ttl=PATIENCE),
        ):
            for expected in (1, 2):
                assert await asyncio.gather(*(account(str(key)).add(1) for key in range(40))) == [expected] * 40
                firewall.forget()

    asyncio.run(main())


def test_plain_calls_share_the_connections_that_the_role_may_have(postgres, url, request, caplog):
    async def use(key):
        return [await account(f"{key} {number}").add(1) for number in range(10)]

    async def main():
        async with (
            limited_role(request.getfixturevalue) as (store, _),
            app.run(url, store=store, ttl=PATIENCE) as running,
        ):
            async with locked(postgres, f"{role_of(store)}.quorate_version"):  # the pool grows only if statements wait
                calls = asyncio.gather(*map(use, range(40)))
                reads = asyncio.gather(*(running.store.keys("Account", b"", 1) for _ in range(3)))
                await wait(lambda: "allows fewer" in caplog.text)
            await reads
            assert await calls == [[1] * 10] * 40

    asyncio.run(main())
    [warning] = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert "allows fewer than 4 connections" in warning


def test_role_without_any_connection_is_an_outage(postgres, url, monkeypatch):
    monkeypatch.setattr("quorate.postgres.pool.SERVER_FULL_PAUSES", (0.01,))
    store = postgres.limited_url()
    postgres.sql(f"ALTER ROLE {role_of(store)} CONNECTION LIMIT 0")
    with pytest.raises(Unreachable, match="too many connections for role"):
        deposit(url, store)


def test_second_role_is_told_which_rights_it_needs(postgres, url):
    first, other = postgres.limited_url(), role_of(postgres.limited_url())
    schema = role_of(first)
    second = first.replace(f"//{schema}:", f"//{other}:")
    deposit(url, first)
    postgres.sql(f"GRANT USAGE, CREATE ON SCHEMA {schema} TO {other}")
    with pytest.raises(AccessDenied, match="have the owner of the tables run: GRANT") as caught:
        deposit(url, second)
    postgres.sql(str(caught.value).partition("run: ")[2].replace("the role", other))
    assert (deposit(url, second), deposit(url, first)) == (2, 3)


def test_outage_names_the_database_to_probes_and_operators(postgres, url):
    async def main():
        async with (
            bare_store(postgres.store_url()) as store,
            app.run(url, store=postgres.store_url(), ttl=PATIENCE),
        ):
            await account("anna").deposit(1)
            await asyncio.to_thread(postgres.stop)
            try:
                with pytest.raises(Unreachable, match=r"^the store postgresql://\S+ is unavailable"):
                    await store.load(Address("Cart", 1, b""))
                return await command("keys", "ledger", "Account", "--url", url)
            finally:
                await asyncio.to_thread(postgres.restart)

    output = asyncio.run(main())
    assert re.search(r"cannot read the state: the store postgresql://\S+ is unavailable", output)
    assert "no worker" not in output
    assert "start one" not in output
