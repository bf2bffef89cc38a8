"""Tasks go on while any one worker is frozen or dead. No session ends, because the leases are long."""

import contextlib
import signal

import pytest

from app.support.apps.patient_app import on_loop
from app.support.event_loop import in_event_loop
from backends import hosting
from backends.hosting import PATIENCE, eventually, open_site
from backends.servers import CONSUL, ETCD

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
        await on_loop.at(await on_loop.aenqueue("all-first")).result(timeout=PATIENCE)
        yield site


async def fail(site, victim, signal_number):
    """Signal an idle worker, and return the names of new tasks, half of them delayed, once they have ended."""
    site.workers[victim].send_signal(signal_number)
    names = [f"all-{victim}-{number}" for number in range(16)]
    for number, name in enumerate(names):
        await on_loop.at(name, after=0.05 * (number % 2), timeout=PATIENCE).aenqueue(name)
    await eventually(lambda: site.events("ended").keys() >= set(names))
    assert victim in site.table.workers
    return names


@pytest.mark.parametrize(
    ("setup", "options"),
    [
        ("nodes", []),
        pytest.param("postgres", ["--listen=none"], marks=slow, id="tunnel"),
        *(pytest.param(setup, [], marks=slow) for setup in OTHER_SETUPS),
    ],
)
@in_event_loop
async def test_frozen_worker_delays_no_task_that_it_does_not_execute(setup, options, tmp_path, monkeypatch):
    async with three_workers(setup, tmp_path, monkeypatch, *options) as site:
        for victim in ("w1", "w2", "w3"):  # the first does the upkeep, and the second stands in for it
            names = await fail(site, victim, signal.SIGSTOP)
            site.workers[victim].send_signal(signal.SIGCONT)
            assert [await on_loop.at(name).result(timeout=PATIENCE) for name in names] == names
        assert not site.repeated()


@slow
@in_event_loop
async def test_dead_worker_delays_no_task_that_it_does_not_execute(tmp_path, monkeypatch):
    async with three_workers("postgres", tmp_path, monkeypatch) as site:
        names = await fail(site, "w1", signal.SIGKILL)
        assert [await on_loop.at(name).result(timeout=PATIENCE) for name in names] == names
        assert not site.repeated()
