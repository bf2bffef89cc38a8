"""The most common recipes over each service. `pytest tests --over` runs the full suites over one of them."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

import quorate
import quorate.aio
from client.test_dropped_clients import check_dropped_clients
from quorate.app.values.exceptions import is_outage_or_refusal
from quorate.backends.connect import backend_of
from quorate.backends.urls import parse_service_url
from quorate.errors import LockLost, NotHappened, Rejected, Unsupported
from quorate.store.views import EventKind
from recipes.waiting import ThreadCall, until


@pytest.fixture
def client(service_url: str) -> Iterator[quorate.Client]:
    with quorate.connect(service_url, timeout=30) as client:
        yield client


def test_lock_goes_to_the_next_waiter_and_can_be_released_by_force(client: quorate.Client) -> None:
    first, second = client.lock("x"), client.lock("x")
    assert first.acquire()
    assert not client.lock("x").acquire(0)
    waiter = ThreadCall(lambda: second.acquire(30))
    until(lambda: first.waiters())
    with pytest.raises(NotHappened):
        client.lock("x", timeout=0.2).__enter__()
    token = first.token
    client.put("k", b"1", if_fence=("x", token))
    first.release()
    assert waiter.result()
    assert second.token > token
    with pytest.raises(Rejected):
        client.put("k", b"2", if_fence=("x", token))
    client.lock("x").force_release("deploy")
    until(lambda: not second.held)
    with pytest.raises(LockLost, match="deploy"):
        second.release()


def test_name_in_use_as_another_kind_is_refused(client: quorate.Client) -> None:
    with client.lock("x") as lock:
        for other in (
            client.semaphore("x", 2).acquire,
            client.rwlock("x").read().acquire,
            client.election("x").campaign,
        ):
            with pytest.raises(Rejected, match="in use as a lock; use another name"):
                other()
        assert lock.held
        assert not lock.waiters()
    with client.semaphore("x", 2).acquire(), pytest.raises(Rejected, match="capacity 2; use the same capacity"):
        client.semaphore("x", 3).acquire()


def test_next_candidate_leads_after_the_leader_resigns(service_url: str) -> None:
    async def body() -> None:
        async with quorate.aio.connect(service_url, timeout=30) as client:
            first, second = client.election("primary"), client.election("primary")
            async with first.campaign(b"one") as led:
                waiting = asyncio.ensure_future(second.campaign(b"two", timeout=30).__aenter__())
                assert (await second.leader()).value == b"one"
            follower = await waiting
            assert (await first.leader()).value == b"two"
            assert follower.token > led.token
            await follower.resign()

    asyncio.run(body())


def test_group_loses_the_members_of_a_client_that_ends(client: quorate.Client, service_url: str) -> None:
    workers = client.group("workers")
    with workers.watch() as watch, workers.join("stays", b"1"):
        with quorate.connect(service_url, timeout=30) as other:
            other.group("workers").join("goes", weight=2.0)
            until(lambda: [member.name for member in workers.members()] == ["goes", "stays"])
            assert {watch.next(30).member.name for _ in range(2)} == {"goes", "stays"}
        left = watch.next(30)
        assert (left.kind, left.member.name) == ("left", "goes")
        assert [member.name for member in workers.members()] == ["stays"]


def test_watch_reports_changes_in_order(client: quorate.Client) -> None:
    with client.watch("config/", prefix=True) as watch:
        revisions = []
        for number in range(5):
            revisions.append(client.put(f"config/{number}", b"v"))
            client.put("elsewhere", b"")
        events = [watch.next(30) for _ in range(5)]
        assert [(event.key, event.revision) for event in events] == [
            (f"config/{number}".encode(), revision) for number, revision in enumerate(revisions)
        ]
        client.delete("config/3")
        deleted = watch.next(30)
        assert (deleted.kind, deleted.key) == (EventKind.DELETE, b"config/3")


def test_commands_accept_the_url_of_a_service(plain_url: str) -> None:
    def run(*arguments: str) -> str:
        command = [sys.executable, "-m", "quorate", *arguments, "--url", plain_url]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=100).stdout

    run("put", "k", "v")
    assert run("get", "k") == "v"
    assert json.loads(run("status", "--json"))["connected"]
    command = [sys.executable, "-m", "quorate", "lock", "--url", plain_url, "x", "--", "echo", "inside"]
    assert subprocess.run(command, capture_output=True, text=True, check=True, timeout=100).stdout == "inside\n"


def test_unsupported_operations_are_refused(client: quorate.Client) -> None:
    for call in (client.members, client.limits, lambda: client.set_limits(keys=5), client.transfer_leadership):
        with pytest.raises(Unsupported):
            call()


def test_keys_with_a_ttl_are_refused(client: quorate.Client) -> None:
    assert not client.capabilities.key_ttl
    put = quorate.op.put("k", b"", ttl=60)
    for call in (
        lambda: client.put("k", b"", ttl=60),
        lambda: client.compare_and_set("k", b"", 0, ttl=60),
        lambda: client.submit(put).result(),
        lambda: client.submit(quorate.op.increment("k", ttl=60)).result(),
        lambda: client.counter("c").increment(ttl=60),
        client.transaction().then(quorate.op.put("k", b"")).otherwise(put).commit,
    ):
        with pytest.raises(Unsupported, match="ttl") as caught:
            call()
        assert not is_outage_or_refusal(caught.value)  # a task would be repeated forever
    assert client.get("k") is None


@pytest.mark.skipif(sys.platform != "linux", reason="descriptors and threads are listed in /proc")
def test_dropped_client_ends_its_threads(plain_url: str) -> None:
    check_dropped_clients(plain_url, "put", "group", "watch", "asyncio")


def test_threads_end_when_a_service_with_open_sessions_is_closed(plain_url: str) -> None:
    """The garbage collector may finalize the parts of a dropped client in any order."""
    backend = backend_of(parse_service_url(plain_url))
    before = set(threading.enumerate())
    session = backend.service.open(20.0, "test", lambda what: None).wait(30)
    session.watch(b"a", b"b", 0, SimpleNamespace(reset=print, changed=print, ended=print))
    started = set(threading.enumerate()) - before
    assert started
    backend.service.close()
    until(lambda: not any(thread.is_alive() for thread in started), 60)
    backend.close()
