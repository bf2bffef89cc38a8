"""After a promotion, tasks and workflows go on at once, while all that relies on a lease waits for the pause.

Most tests have a pause of an hour, so whatever happens in them has skipped it.
"""

import asyncio
import contextlib
import logging
from collections import Counter

import asyncpg
import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import end_session, until
from postgres.ledger import PATIENCE, make_app
from postgres.setups import role_of
from quorate import aio
from quorate.app.common.durations import DefaultTimeout
from quorate.app.placement import membership
from quorate.app.placement.watcher import TableWatcher
from quorate.app.state.store import Address, Commit
from quorate.app.stats.problems import PROBLEMS
from quorate.app.stores.binding import postgres_of
from quorate.backends.service import KeyReserved
from quorate.errors import Moved, Unreachable

HOUR = 3600
FENCED = {"Refund", "schedules"}
PAUSED = {"Account", "Agent", "jobs", "limit:model"}


class Shop:
    """An app with each kind of component. ``attempts`` counts by argument, and those of "long" ones wait for ``go``."""

    def __init__(self):
        app, account = self.app, self.account = make_app()
        attempts, go = self.attempts, self.go = Counter(), asyncio.Event()
        self.schedules = app.schedules()

        async def attempt(name):
            attempts[name] += 1
            if name.startswith("long"):
                await go.wait()
            return name

        @app.task
        async def mail(name: str) -> str:
            return await attempt(name)

        @app.task(limit=app.limit("model", concurrency=1))
        async def ask(name: str) -> str:
            return await attempt(name)

        @app.workflow(slots=4)
        class Refund(q.Workflow[str, str]):
            async def run(self, name: str) -> str:
                if name == "anna":
                    await account(name).deposit(1)
                return await self.confirm(name)

            @q.step
            async def confirm(self, name: str) -> str:
                return await attempt(name)

        @app.daemon(per="worker")
        class Agent(q.Component[None]):
            pass

        @app.cron("0 3 1 1 *")
        async def report() -> None:
            pass

        self.mail, self.ask, self.Refund = mail, ask, Refund


async def start(program, name):
    run = program.at(name, timeout=PATIENCE)
    await run.start(name)
    return run


async def complete(program, name):
    assert await (await start(program, name)).result(timeout=PATIENCE) == name


def hosted(*workers):
    return {component for worker in workers for component, _ in worker.host.owned}


def is_paused(running):
    return postgres_of(running.client).withheld_seconds > 0


async def begin_pause(postgres, url):
    """Start the pause as a promotion does, but without an outage, so that all sessions outlast it."""
    await asyncio.to_thread(postgres.sql, f"CALL {role_of(url)}.quorate_kv_restored()")


def end_pause(running, after):
    postgres_of(running.client)._channel.withheld_until = asyncio.get_running_loop().time() + after
    running.membership.reconsider()


@pytest.fixture
def alone(postgres):
    return f"{postgres.limited_url()}&max_lease={HOUR}"


@pytest.fixture
def claims(monkeypatch):
    """The components of each transaction that has tried to claim slots."""
    create_claims, tried = membership.create_claims, []

    def note(client, session, slot_ids, worker):
        tried.append({component for component, _ in slot_ids})
        return create_claims(client, session, slot_ids, worker)

    monkeypatch.setattr(membership, "create_claims", note)
    return tried


@in_event_loop
async def test_only_fenced_work_goes_on_after_a_promotion(synchronous, postgres, claims, caplog):
    url, shop = f"{synchronous.with_both_hosts(synchronous.primary.limited_url())}&max_lease={HOUR}", Shop()
    database, team_url = shop.app.database("db"), postgres.limited_url().partition("?")[0]
    async with asyncpg.create_pool(team_url, min_size=1) as pool, contextlib.AsyncExitStack() as stack:
        await database.create_tables(pool)
        first = await stack.enter_async_context(shop.app.run(url, provide={"db": pool}, ttl=3))
        await until(lambda: hosted(first), {*FENCED, *PAUSED, "outbox:db"})
        await asyncio.to_thread(synchronous.primary.stop)
        await until(lambda: hosted(first), set())
        claims.clear()
        await asyncio.to_thread(synchronous.fail_over)
        await complete(shop.mail, "first")

        caplog.clear()
        waiting = [await start(shop.ask, "limited"), await start(shop.Refund, "anna")]
        second = await stack.enter_async_context(shop.app.run(url, provide={"db": pool}, ttl=PATIENCE))
        await until(lambda: hosted(second) >= FENCED)
        await second.membership.publish(PROBLEMS, b"{}")
        await complete(shop.Refund, "step")
        await shop.mail.aenqueue("enqueued")
        async with pool.acquire() as connection, connection.transaction():
            await database.send(connection, shop.mail.start, "sent")
        await shop.schedules.set("often", q.Every(1), shop.mail, "scheduled")
        await until(lambda: set(shop.attempts), {"first", "step", "enqueued", "sent", "scheduled"})
        await shop.schedules.delete("often")
        assert set().union(*claims) == {*FENCED, "outbox:db"}
        assert "cannot" not in caplog.text
        assert not await first.client.lock("report").acquire(0)
        async with await first.client.session(PATIENCE) as session:
            with pytest.raises(KeyReserved):
                await first.client.put("owned", b"", session=session, timeout=0.5)

        for worker in (first, second):
            end_pause(worker, after=0.2)
        assert [await run.result(timeout=PATIENCE) for run in waiting] == ["limited", "anna"]
        await until(lambda: hosted(first, second) >= PAUSED)


@in_event_loop
async def test_components_stay_with_their_owner_and_do_not_delay_its_stop(postgres, alone, caplog, monkeypatch):
    monkeypatch.setattr("quorate.app.runtime.watchdog.BLOCKED_SECONDS", HOUR)  # a busy machine would cause warnings
    shop = Shop()
    async with contextlib.AsyncExitStack() as stack:
        async with shop.app.run(alone, ttl=PATIENCE, stop_seconds=HOUR) as first:
            await until(lambda: hosted(first), FENCED | PAUSED)
            await begin_pause(postgres, alone)
            second = await stack.enter_async_context(shop.app.run(alone, ttl=PATIENCE))
            await until(lambda: hosted(second), FENCED)
            await complete(shop.Refund, "anna")
            await complete(shop.ask, "limited")
            assert len(first.host.owned_by_component["Account"]) == 8
            caplog.clear()
        await complete(shop.mail, "afterward")
        assert hosted(second) == FENCED
        assert not [record for record in caplog.records if record.levelno > logging.INFO]


@in_event_loop
async def test_claim_that_meets_the_pause_is_repeated_without_the_paused_slots(postgres, alone, monkeypatch, caplog):
    create_claims, shop, refused = membership.create_claims, Shop(), []

    async def claim_too_late(client, session, slot_ids, worker):
        if not refused and {"Account", "Refund"} <= {component for component, _ in slot_ids}:
            refused.append(slot_ids)
            await begin_pause(postgres, alone)
        return await create_claims(client, session, slot_ids, worker)

    monkeypatch.setattr(membership, "create_claims", claim_too_late)
    async with aio.connect(alone, timeout=HOUR) as client, shop.app.run(client, ttl=PATIENCE) as running:
        await complete(shop.Refund, "first")
        assert refused
        assert "Account" not in hosted(running)
        assert "cannot claim" not in caplog.text


@in_event_loop
async def test_task_that_calls_a_component_waits_for_the_pause_and_is_not_repeated(postgres, alone, monkeypatch):
    monkeypatch.setattr(TableWatcher, "replacement_seconds", 0.1)
    shop, calling, timeout = Shop(), [], DefaultTimeout(2)

    @shop.app.task(retry=q.Retry(attempts=1))
    async def pay(name: str) -> int:
        calling.append(name)
        return await shop.account(name, timeout).deposit(1)

    async with aio.connect(alone) as client:
        await client.put("tables", b"exist")
    await begin_pause(postgres, alone)
    async with shop.app.run(alone, ttl=PATIENCE) as running:
        run = await start(pay, "ben")
        await until(lambda: calling, ["ben"])
        with pytest.raises(Unreachable):  # any other caller gives up
            await shop.account("ben", DefaultTimeout(timeout + 0.5)).deposit(1)
        assert (await run.status()).status == "running"
        monkeypatch.setattr(TableWatcher, "replacement_seconds", PATIENCE)
        end_pause(running, after=0.2)
        assert (await run.result(timeout=PATIENCE), calling) == (1, ["ben"])


@pytest.mark.parametrize("cause", ["frozen_seconds", pytest.param("no runs", marks=pytest.mark.slow)])
@in_event_loop
async def test_other_workers_join_only_after_the_pause_and_can_stop_before(postgres, cause):
    url, app = f"{postgres.limited_url()}&max_lease=2", make_app()[0] if cause == "no runs" else Shop().app
    options = {"ttl": 2, "stop_seconds": HOUR} | ({"frozen_seconds": 0} if cause == "frozen_seconds" else {})
    async with app.run(url, **options):
        pass
    await begin_pause(postgres, url)
    async with app.run(url, **options) as running:
        assert not is_paused(running)
        await asyncio.to_thread(postgres.sql, f"UPDATE {role_of(url)}.quorate_kv_head SET max_lease_ms = {HOUR}000")
        await begin_pause(postgres, url)
        await end_session(running)
        await until(lambda: running.membership._session, None)


@pytest.mark.slow
@in_event_loop
async def test_forgotten_owner_cannot_commit_although_the_former_primary_lives_on(asynchronous, postgres):
    """The state is in a third server, so that both owners reach the same store, and only its epochs separate them."""
    pair, store, forgotten, successor = asynchronous, postgres.limited_url(), Shop(), Shop()
    url = f"{pair.primary.limited_url()}&max_lease={HOUR}"
    promoted = url.replace(f":{pair.primary.port}/", f":{pair.standby.port}/")
    async with forgotten.app.run(url, store=store):
        pass
    await asyncio.to_thread(pair.catch_up)
    await asyncio.to_thread(pair.standby.promote)
    try:
        async with forgotten.app.run(url, store=store, ttl=PATIENCE, stop_seconds=1) as former:
            await complete(forgotten.Refund, "before")
            await until(lambda: len(former.host.owned_by_component["Refund"]), 4)
            await former.server.stop()  # a worker that the successor can reach would keep it from starting
            async with successor.app.run(promoted, store=store, ttl=PATIENCE) as running:
                await complete(successor.Refund, "before")
                await complete(successor.Refund, "after")
                assert successor.attempts == {"after": 1}
                slot = successor.app.definitions["Refund"].slot_of(b"after")
                address, epoch = Address("Refund", slot, b"after"), former.host.owned["Refund", slot].epoch
                version, _ = await former.store.load(address)
                with pytest.raises(Moved):
                    await former.store.commit(Commit(address, epoch, version, b"stale"))
                assert await forgotten.account("anna").deposit(1) == 1
                assert hosted(running) <= FENCED
    finally:
        await asyncio.to_thread(pair.standby.follow, pair.primary)


@in_event_loop
async def test_runs_go_on_after_a_promotion_that_has_lost_their_claims_and_commits(asynchronous):
    pair, shop = asynchronous, Shop()
    url = f"{pair.with_both_hosts(pair.primary.limited_url())}&max_lease={HOUR}"
    async with shop.app.run(url, ttl=10) as first:
        runs = [await start(program, f"long {n}") for n, program in enumerate([shop.mail, shop.Refund] * 4)]
        await asyncio.to_thread(pair.catch_up)
        await asyncio.to_thread(pair.standby.stop)
        async with shop.app.run(url, ttl=10) as second:
            await until(lambda: hosted(second) >= FENCED)
            lost = next(owned for owned in second.host.owned.values() if owned.slot_id[0] == "Refund")
            shop.go.set()
            results = [await run.result(timeout=PATIENCE) for run in runs]
            await asyncio.to_thread(pair.fail_over)
            with pytest.raises(Moved):
                await second.store.commit(Commit(Address(*lost.slot_id, b"new"), lost.epoch, 0, b"stale"))
            await until(lambda: (hosted(first), hosted(second)), (FENCED, FENCED))
            assert [await run.result(timeout=PATIENCE) for run in runs] == results


@pytest.mark.parametrize("ends", ["afterward", pytest.param("during the outage", marks=pytest.mark.slow)])
@pytest.mark.parametrize("is_alone", [True, False], ids=["alone", "beside nodes"])
@in_event_loop
async def test_planned_promotion_repeats_no_attempt(synchronous, url, is_alone, ends):
    store, shop = f"{synchronous.with_both_hosts(synchronous.primary.limited_url())}&max_lease={HOUR}", Shop()
    loop = asyncio.get_running_loop()

    @shop.app.task(concurrency=2)  # so that both workers make attempts
    def render(name: str) -> str:
        shop.attempts[name] += 1
        asyncio.run_coroutine_threadsafe(shop.go.wait(), loop).result()
        return name

    async with contextlib.AsyncExitStack() as stack:
        target = store if is_alone else url
        workers = [await stack.enter_async_context(shop.app.run(target, store=store, ttl=3)) for _ in range(2)]
        stack.callback(shop.go.set)
        await until(lambda: all(hosted(worker) >= FENCED for worker in workers))
        programs = {f"long {n}": program for n, program in enumerate([shop.mail, shop.Refund, render] * 4)}
        runs = [await start(program, name) for name, program in programs.items()]
        await until(lambda: shop.attempts.keys(), programs.keys())
        await asyncio.to_thread(synchronous.primary.stop)
        if ends == "during the outage":
            shop.go.set()
        await until(lambda: not (is_alone and hosted(*workers)))
        await asyncio.to_thread(synchronous.fail_over)
        await complete(shop.mail, "new")
        shop.go.set()
        assert [await run.result(timeout=PATIENCE) for run in runs] == list(programs)
    assert shop.attempts == dict.fromkeys([*programs, "new"], 1)
