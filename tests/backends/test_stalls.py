"""Tasks go on while their dispatcher or relay is frozen or dead. No session ends, because the leases are long."""

import contextlib
import signal

import pytest

from app.support.apps.patient_app import on_loop, work
from app.support.event_loop import in_event_loop
from backends import hosting
from backends.hosting import PATIENCE, eventually, open_site
from backends.servers import CONSUL, ETCD
from quorate.app.placement.clock_offsets import owner_of
from quorate.app.tasks.dispatch.roster import Roster
from quorate.app.tasks.intake.relay import RELAY

LEASE = 30.0
OTHER_SETUPS = ["postgres", "nodes+postgres", ETCD, "zookeeper-3.8", CONSUL]
slow = pytest.mark.slow


@contextlib.asynccontextmanager
async def three_workers(setup, folder, monkeypatch, *options):
    monkeypatch.setattr(hosting, "LEASE", LEASE)
    async with open_site(setup, folder) as site:
        for name in ("w1", "w2", "w3"):
            await site.start_worker(name, "--processes=1", *options)
        site.release("all")
        await eventually(lambda: len({claim.worker for claim in site.table.claims["on_loop"].values()}) > 1)
        await on_loop.at(await on_loop.aenqueue("all-first")).result(timeout=PATIENCE)
        yield site


async def enqueue(prefix):
    return [await on_loop.at(name := f"all-{prefix}{number}", timeout=PATIENCE).aenqueue(name) for number in range(16)]


async def wait_for_tasks_of_others(site, names, victim):
    others = {name for name in names if owner_of(site.table, "on_loop", name.encode()) != victim}
    assert others
    await eventually(lambda: site.events("ended").keys() >= others)
    assert victim in site.table.workers


async def fail_dispatcher(site, signal_number):
    await work.pause()
    for name in (names := await enqueue("waiting")):
        await on_loop.at(name, timeout=PATIENCE).status()
    victim = await eventually(lambda: not site.table.stall_marks and Roster(site.table).dispatcher_of("work").name)
    site.workers[victim].send_signal(signal_number)
    await work.resume()
    await wait_for_tasks_of_others(site, names, victim)
    await eventually(lambda: victim in site.table.stall_marks)
    return victim, names


async def fail_relay(site, signal_number):
    victim = site.table.claim(RELAY, 0).worker
    site.workers[victim].send_signal(signal_number)
    await wait_for_tasks_of_others(site, names := await enqueue("new"), victim)
    return victim, names


@pytest.mark.parametrize(
    ("setup", "options"),
    [
        ("nodes", []),
        pytest.param("postgres", ["--listen=none"], marks=slow, id="tunnel"),
        *(pytest.param(setup, [], marks=slow) for setup in OTHER_SETUPS),
    ],
)
@in_event_loop
async def test_frozen_relay_or_dispatcher_delays_only_the_runs_that_it_owns(setup, options, tmp_path, monkeypatch):
    async with three_workers(setup, tmp_path, monkeypatch, *options) as site:
        for fail in (fail_dispatcher, fail_relay):
            victim, names = await fail(site, signal.SIGSTOP)
            site.workers[victim].send_signal(signal.SIGCONT)
            assert [await on_loop.at(name).result(timeout=PATIENCE) for name in names] == names
        assert not site.repeated()


@slow
@pytest.mark.parametrize("fail", [fail_dispatcher, fail_relay])
@in_event_loop
async def test_dead_relay_or_dispatcher_delays_only_the_runs_that_it_owns(fail, tmp_path, monkeypatch):
    async with three_workers("postgres", tmp_path, monkeypatch) as site:
        _, names = await fail(site, signal.SIGKILL)
        assert [await on_loop.at(name).result(timeout=PATIENCE) for name in names] == names
        assert not site.repeated()
        await eventually(lambda: not site.table.stall_marks)
