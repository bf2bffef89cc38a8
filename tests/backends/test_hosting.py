"""An outage or a freeze repeats no task and no step, and a death still does. All processes and services are real."""

import asyncio
import itertools
import sys

import pytest

from app.support.apps.patient_app import LoopStep, ThreadStep, hold_gil, in_child, in_thread, on_loop, work
from app.support.event_loop import in_event_loop
from backends.hosting import PATIENCE, eventually, open_site
from backends.servers import CONSUL, ETCD
from quorate import CallFailed, Canceled
from quorate.app.admin.connection import open_admin
from quorate.app.admin.queues import read_overview
from quorate.app.tasks.counting.figures import CountQueues

IN_WORKER = [on_loop, in_thread, LoopStep, ThreadStep]
SETUPS = ["nodes", "postgres", "nodes+postgres", ETCD, "zookeeper-3.8", CONSUL]
FROZEN = "the worker w1 is frozen"
HAS_GIL = sys._is_gil_enabled()


def on_setups(setups=SETUPS, *, gate=None):
    marked = [pytest.param(setup, marks=[] if setup == gate else [pytest.mark.slow]) for setup in setups]
    return pytest.mark.parametrize("setup", marked)


@on_setups(gate="postgres")
@in_event_loop
async def test_outages_and_freezes_repeat_nothing(setup, tmp_path):
    """w1 executes all tasks. The attempts named "long" outlast all faults, and some of their runs have moved before."""
    async with open_site(setup, tmp_path) as site:
        site.use_django()
        await site.start_worker("w1", "--frozen-seconds=inf")
        await site.begin("long", [*IN_WORKER * 3, in_child], ["w1"])
        await site.begin_in_django("long")
        await site.start_worker("w2", "--queue=idle,mail")
        faults = {f"outage{number}": site.outage(service) for number, service in enumerate(site.switches)}
        faults |= {"pause": site.pause()} | ({"gil": site.held_gil()} if HAS_GIL else {})
        for group, fault in faults.items():
            await site.begin(group, [*IN_WORKER, in_child], ["w2", "w1"])
            await site.begin_in_django(group)
            logged = len(site.log_of("w2"))
            async with fault:
                site.release(group)
                if not group.startswith("outage"):  # both apps have to notice the freeze
                    await eventually(lambda: site.log_of("w2").count(FROZEN, logged) >= 2)  # noqa: B023
            await site.finish(group)
            assert not site.repeated(), group
        await site.finish("long")
        assert not site.repeated()
        assert site.events("ended") == site.events("began")


@on_setups(["nodes"], gate="nodes")
@in_event_loop
async def test_wait_for_a_frozen_worker_is_shown_and_lets_other_work_and_cancels_through(setup, tmp_path):
    async def is_named_everywhere():
        texts = [(await site.runs[name].at(name).status()).reason or "" for name in names]
        texts.append(health := await site.freeze_in_health())
        return all(FROZEN in text for text in texts) and "2 runs of on_loop, 1 run of LoopStep" in health

    async def are_counted_as_executing():
        status = await work.status()
        return (status.executing, status.waiting, status.retrying) == (2, 0, 0)

    async def are_listed_with_their_worker():
        overview = await read_overview(admin, CountQueues(wants_fresh=True), "")
        return {attempt.id: attempt.worker for attempt in overview.attempts} == dict.fromkeys(tasks, "w1")

    async def is_health_calm():
        return not await site.freeze_in_health()

    async with open_site(setup, tmp_path) as site:
        await asyncio.gather(site.start_worker("w1", "--frozen-seconds=inf"), site.start_worker("w2", "--queue=idle"))
        tasks = await site.begin("held", [on_loop], ["w2", "w1"])
        names = tasks + await site.begin("held", [LoopStep], ["w1"])
        async with site.pause(), open_admin(site.client, "patient") as admin:
            await eventually(is_named_everywhere)
            await eventually(are_counted_as_executing)
            await eventually(are_listed_with_their_worker)
            await site.begin("other", [LoopStep], ["w2"])
            await site.finish("other")
            for name in names:
                await site.runs[name].at(name, timeout=PATIENCE).cancel()
        await eventually(lambda: site.events("interrupted").keys() == set(names))
        for name in names:
            with pytest.raises(Canceled):
                await site.runs[name].at(name).result(timeout=PATIENCE)
        await eventually(is_health_calm)
        assert not site.repeated()


@on_setups(gate="nodes")
@in_event_loop
async def test_worker_that_dies_during_an_outage_is_replaced(setup, tmp_path):
    async with open_site(setup, tmp_path) as site:
        await site.start_worker("w1", "--frozen-seconds=inf")
        lost = await site.begin("all", [*IN_WORKER * 2, in_child], ["w1"])
        await site.start_worker("w2")
        await site.begin("all", [LoopStep, ThreadStep], ["w2"])
        async with site.outage(setup.rpartition("+")[2]):
            site.workers["w1"].kill()
        await site.finish("all")
        assert site.repeated() == set(lost)
        assert site.events("ended") == {name: ["w2"] for name in site.runs}


@on_setups()
@pytest.mark.parametrize("is_alone", [False, True])
@in_event_loop
async def test_stop_during_an_outage_loses_nothing(setup, is_alone, tmp_path):
    async with open_site(setup, tmp_path) as site:
        await site.start_worker("w1", "--stop-seconds=600")
        await site.begin("all", [*IN_WORKER * 2, in_child], ["w1"])
        if not is_alone:
            await site.start_worker("w2")
        async with site.outage(setup.rpartition("+")[2]):
            site.workers["w1"].terminate()
            site.release("all")
        assert await asyncio.to_thread(site.workers["w1"].wait, PATIENCE) == 0
        if is_alone:
            await site.start_worker("w2")
        await site.finish("all")
        assert not site.repeated()


@on_setups(["nodes", "postgres"])
@pytest.mark.skipif(not HAS_GIL, reason="there is no GIL")
@in_event_loop
async def test_task_that_freezes_its_workers_for_good_ends_as_worker_lost(setup, tmp_path):
    async def has_failed():
        if len(site.events("began")[name]) == len(site.workers) - 1:  # all that execute tasks are frozen
            assert len(site.workers) < 6
            await site.start_worker(f"w{next(numbers)}", "--frozen-seconds=1")
        return (await hold_gil.at(name).status()).status == "failed"

    async with open_site(setup, tmp_path) as site:
        await asyncio.gather(site.start_worker("w1", "--frozen-seconds=1"), site.start_worker("w2", "--queue=idle"))
        (name,), numbers = await site.begin("gil", [hold_gil], ["w2"]), itertools.count(3)
        await eventually(has_failed)
        with pytest.raises(CallFailed, match="WorkerLost"):
            await hold_gil.at(name).result()


@on_setups(["nodes", "postgres"])
@pytest.mark.parametrize("seconds", [0, 1])
@in_event_loop
async def test_attempts_are_given_away_after_frozen_seconds(setup, seconds, tmp_path):
    async with open_site(setup, tmp_path) as site:
        await site.start_worker("w1", f"--frozen-seconds={seconds}")
        names = set(await site.begin("all", [on_loop, LoopStep] * 2, ["w1"]))
        await site.start_worker("w2")
        async with site.pause():
            await eventually(lambda: site.repeated() == names)
        await eventually(lambda: site.events("interrupted").keys() == names)
        await site.finish("all")
        assert site.events("ended") == {name: ["w2"] for name in names}
        assert ("w1 has not come back" in site.log_of("w2")) == bool(seconds)


@on_setups(["postgres"])
@in_event_loop
async def test_outage_ends_the_attempts_if_frozen_seconds_is_zero(setup, tmp_path):
    async with open_site(setup, tmp_path) as site:
        await site.start_worker("w1", "--frozen-seconds=0")
        names = set(await site.begin("all", [on_loop, LoopStep], ["w1"]))
        async with site.outage(setup):
            await eventually(lambda: site.events("interrupted").keys() == names)
        await site.finish("all")
        assert site.repeated() == names
