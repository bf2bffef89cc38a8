"""With ``full_lease=True``, neither the end of a process nor garbage collection releases anything."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import threading
import weakref
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from node.clusters import WATCHES_PROCESSES, free_sockets
from recipes.waiting import until

HOLD = """
held = [client.lock("ordinary", lease=30), client.lock("full", lease=30, full_lease=True)]
held += [client.lock("limited", lease=30, max_hold=60, full_lease=True)]
assert all(lock.acquire(30) for lock in held)
assert client.election("election", lease=30, full_lease=True).candidate().wait(30)
client.put("key", b"", session=client.session(30, full_lease=True))
"""
ENDINGS = {"exit": "", "kill": "import os; os.kill(os.getpid(), 9)"}


def check_process(opening: str, ending: str, observer: quorate.Client, **options: Any) -> None:
    program = f"import quorate\n{opening}{HOLD}{ENDINGS[ending]}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100, **options)
    assert (done.returncode, done.stderr) == (-9 if ending == "kill" else 0, "")
    if observer.capabilities.same_host_exit and WATCHES_PROCESSES:
        assert observer.lock("ordinary").acquire(15)
    for name in ("full", "limited", "election"):
        assert [holder.full_lease for holder in observer.lock(name).holders()] == [True]
    assert observer.get("key") is not None


@pytest.mark.parametrize("ending", ENDINGS)
def test_full_lease_outlives_a_client_process(one_node: Any, ending: str) -> None:
    with one_node.client() as observer:
        opening = f"client = quorate.connect({url_of(one_node)!r}, timeout=30).namespace('full-{ending}/')"
        check_process(opening, ending, observer.namespace(f"full-{ending}/"))


@pytest.mark.parametrize("ending", ENDINGS)
def test_full_lease_outlives_a_member_process(ending: str) -> None:
    sockets = dict(zip("abc", free_sockets(3), strict=True))
    members = {name: f"127.0.0.1:{listener.getsockname()[1]}" for name, listener in sockets.items()}
    with (
        quorate.Node("a", members=members, listen=sockets["a"], durability="memory") as node,
        quorate.Node("b", members=members, listen=sockets["b"], durability="memory"),
        sockets["c"] as listener,
        quorate.connect(url_of(node), timeout=30) as observer,
    ):
        opening = (
            f"import socket; listener = socket.socket(fileno={listener.fileno()})\n"
            f"client = quorate.Node('c', members={members}, listen=listener, durability='memory').start().client()"
        )
        check_process(opening, ending, observer, pass_fds=[listener.fileno()])


def test_only_close_ends_what_was_dropped(one_node: Any) -> None:
    client = quorate.connect(url_of(one_node))
    client.election("full-kept", full_lease=True).campaign()
    client.put("full-kept", b"", session=client.session(full_lease=True))
    sessions = weakref.ref(getattr(client._core.backend, "_sessions", client._core.backend))
    del client
    gc.collect()
    with one_node.client() as other:
        with pytest.raises(quorate.NotHappened):
            other.election("full-kept").campaign(timeout=0.2)
        assert other.get("full-kept")
        sessions().close()
        until(lambda: not other.election("full-kept").leader() and not other.get("full-kept"), 5)
    until(lambda: gc.collect() >= 0 and sessions() is None)


def test_full_lease_has_its_own_session_and_can_be_released(client: Any) -> None:
    with client.lock("full", full_lease=True) as full, client.lock("ordinary") as ordinary:
        assert full.holders()[0].session != ordinary.holders()[0].session
    assert not full.holders()


def test_loss_is_reported_before_the_keys_are_freed(client: Any) -> None:
    lost = threading.Event()
    with client.session(30, full_lease=True) as session:
        session.on_lost(lost.set)
        client.put("key", b"", session=session)
        assert client.get("key", consistency="local")
        session.limit(0.01)
        assert lost.wait(30)
        assert client.get("key")
    until(lambda: not client.get("key"), 15)


def test_end_of_the_event_loop_stops_the_work_and_keeps_the_term(one_node: Any) -> None:
    deposed = threading.Event()

    async def main() -> Any:
        client, started = await quorate.aio.connect(url_of(one_node)), asyncio.Event()

        async def work(term: Any) -> None:
            started.set()
            await asyncio.Event().wait()

        client.election("full-loop", full_lease=True).candidate(on_elected=work, on_deposed=deposed.set)
        await started.wait()
        return client

    client = asyncio.run(main())
    assert deposed.is_set()
    with one_node.client() as other:
        with pytest.raises(quorate.NotHappened):
            other.election("full-loop").campaign(timeout=0.5)
        asyncio.run(client.close())
        other.election("full-loop").campaign(timeout=30).resign()
