"""A new lock for each request takes a short way, leaves nothing behind, and is still told of its loss."""

import asyncio
import gc
import sys

import pytest

import quorate
import quorate.aio
from quorate.client.flow import run
from quorate.recipes import grant_watcher, permits
from quorate.recipes.grant_watcher import GrantWatcher
from quorate.store import commands
from quorate.testing import ProcessCluster
from quorate.testing.flows import FlowRig
from recipes.test_permit_flows import pass_time
from recipes.waiting import lock_options, until

RECIPES = {
    "lock": lambda client, name: client.lock(name),
    "reentrant": lambda client, name: client.lock(name, reentrant=True, on_lost=print, on_suspect=print),
    "max_hold": lambda client, name: client.lock(name, max_hold=600.0),
    "semaphore": lambda client, name: client.semaphore(name, 2).acquire(),
    "election": lambda client, name: client.election(name).campaign(b"me"),
    "rwlock": lambda client, name: client.rwlock(name).write(),
}


@pytest.mark.native
def test_uncontended_lock_makes_few_calls(threads, monkeypatch):
    monkeypatch.setattr(grant_watcher, "YOUNG_SECONDS", 600.0)
    with threads.lock("first"):
        pass
    events = []
    gc.disable()
    sys.setprofile(lambda frame, event, _: events.append(event) if frame.f_code.co_filename.endswith(".py") else None)
    try:
        with threads.lock("second"):
            pass
    finally:
        sys.setprofile(None)
        gc.enable()
    assert 0 < events.count("call") <= 70


@pytest.mark.native
@pytest.mark.parametrize("recipe", RECIPES)
def test_new_names_leave_no_objects_even_without_the_garbage_collector(recipe, monkeypatch):
    monkeypatch.setattr(grant_watcher, "YOUNG_SECONDS", 600.0)

    async def count_objects_after(client, numbers):
        for number in numbers:
            async with RECIPES[recipe](client, f"order/{number}"):
                pass
        return sum(str(type(item).__module__).startswith("quorate.") for item in gc.get_objects())

    async def growth():
        async with quorate.aio.local() as client:
            before = await count_objects_after(client, range(10))
            return await count_objects_after(client, range(10, 210)) - before

    gc.disable()
    gc.freeze()
    try:
        assert asyncio.run(growth()) < 100
    finally:
        gc.unfreeze()
        gc.enable()


def watch(client, name, lost):
    grant = client.rig.run(permits.acquire(lock_options(client, name), 5.0), client)
    return GrantWatcher(client, grant, lambda reason: lost.append(name)).start()


@pytest.mark.parametrize("pause", [0.0, 0.25, 0.5, 0.75, 5.0])
def test_forced_release_is_noticed_whenever_the_shared_timer_was_set(pause):
    with FlowRig() as rig:
        client, lost = rig.client("a"), []
        watch(client, "earlier", lost).end()
        pass_time(rig, pause)
        watch(client, "later", lost)
        rig.apply(commands.force_release(b"later", b""))
        pass_time(rig, grant_watcher.YOUNG_SECONDS + 0.01)
        assert lost == ["later"]


def test_one_listener_tells_all_holders_of_a_lost_session():
    with FlowRig() as rig:
        client, lost = rig.client("a"), []
        watchers = [watch(client, name, lost) for name in "xyz"]
        watchers[1].end()
        assert (len(client.listeners), len(client.timers)) == (1, 1)
        client.cut()
        pass_time(rig, 11.0)
        assert lost == ["x", "z"]


@pytest.mark.native
def test_max_hold_of_one_lock_ends_no_other_although_they_reuse_sessions(threads):
    reasons = []
    with threads.lock("first", max_hold=600.0):
        pass
    with threads.lock("long", max_hold=600.0) as long:
        with pytest.raises(quorate.LockLost), threads.lock("short", max_hold=0.01, on_lost=reasons.append):
            until(lambda: reasons)
        with threads.lock("next", max_hold=600.0) as following:
            assert (long.held, following.held) == (True, True)


@pytest.mark.parametrize("full_lease", [False, True])
def test_sessions_of_a_burst_are_closed_although_light_use_goes_on(monkeypatch, full_lease):
    monkeypatch.setattr("quorate.recipes.spare_sessions.IDLE_SECONDS", 0.2)
    with quorate.local() as client:
        states = []
        client.on_state(states.append)
        locks = [client.lock(f"burst/{n}", lease=300, max_hold=600, full_lease=full_lease) for n in range(300)]
        assert all(lock.acquire(30) for lock in locks)
        sessions = {lock.holders()[0].session for lock in locks}

        def count_open():
            return sum(run(client._core.backend.session_view(session, 30)) is not None for session in sessions)

        def is_trimmed():
            with locks[0]:
                return count_open() <= 1

        assert count_open() == 300
        for lock in locks:
            lock.release()
        until(is_trimmed)
        until(lambda: count_open() == 0)
        assert quorate.State.LOST not in states


def test_lock_with_a_spare_session_reports_an_outage_as_any_other_lock_does():
    with ProcessCluster(1) as cluster:
        client = cluster.client()
        with client.lock("earlier", lease=2, max_hold=30):
            pass
        cluster.kill("a")
        until(lambda: not client._core.backend.native.connected)
        with pytest.raises(quorate.NoQuorum), client.lock("new", lease=2, max_hold=30):
            pass
