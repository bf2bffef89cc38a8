"""Sessions: their keys end with them, writes need a live session, and callbacks report a loss."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from api.test_nodes import three_nodes
from node.clusters import until
from quorate import EventKind, InvalidArgument, LimitExceeded, NotHappened, SessionLost, State, op
from quorate.client import background
from quorate.store import commands
from quorate.store.views import SessionEnd


@pytest.mark.native  # other services do not report why a key was deleted
def test_keys_of_a_session_are_deleted_at_its_end(client: Any) -> None:
    client.put("kept", b"v")
    with client.watch("", prefix=True) as watch:
        with client.session(ttl=30, label="a test") as session:
            assert session.id > 0
            assert session.ttl == 30
            assert session.alive
            assert 0 < session.remaining <= 30
            assert "alive" in repr(session)
            client.put("mine", b"v", session=session)
            client.increment("count", session=session)
            client.compare_and_set("swapped", b"v", 0, session=session)
            client.put_many({"many/1": b"", "many/2": b""}, session=session)
            done = client.transaction().then(op.put("owned", b"", owned=True), op.put("not owned", b""))
            done.commit(session=session)
            assert client.get("mine").session == session.id
            owners = {entry.key: entry.session for entry in client.range()}
            assert owners.pop(b"kept") == owners.pop(b"not owned") == 0
            assert set(owners.values()) == {session.id}
            assert client.transaction().when(op.session("mine") == session.id).commit()
        assert [entry.key for entry in client.range()] == [b"kept", b"not owned"]
        seen = [watch.next(20) for _ in range(13)]
        assert [event.kind for event in seen[:7]] == [EventKind.PUT] * 7
        expired = {event.key for event in seen if event.kind is EventKind.EXPIRE}
        assert expired == {b"mine", b"count", b"swapped", b"many/1", b"many/2", b"owned"}
    assert not session.alive
    assert session.remaining == 0
    session.close()


def test_closed_session_accepts_no_writes(client: Any) -> None:
    session = client.session(ttl=30)
    client.put("mine", b"v", session=session)
    session.close()
    for write in (
        lambda: client.put("mine", b"v", session=session),
        lambda: client.delete("mine", session=session),
        lambda: client.transaction().then(op.put("k", b"")).commit(session=session),
        lambda: client.put_many({"k": b""}, session=session),
    ):
        with pytest.raises(SessionLost) as caught:
            write()
        assert isinstance(caught.value.outcome, NotHappened)
    assert client.count() == 0


def test_invalid_session_options_are_refused(client: Any) -> None:
    for wrong in (0, -1, "1", float("inf")):
        with pytest.raises(InvalidArgument), client.session(ttl=wrong):
            pass
    with pytest.raises(InvalidArgument, match="label"), client.session(label="x" * 256):
        pass
    with pytest.raises(LimitExceeded, match="choose a longer lease"), client.session(ttl=0.1):
        pass


def test_closed_client_ends_its_sessions(one_node: quorate.Node) -> None:
    with one_node.client() as watcher:
        for _ in range(3):
            client = one_node.client()
            session = client.session(ttl=3600)
            client.put("of a session", b"v", session=session)
            assert watcher.get("of a session") is not None
            client.close()
            assert watcher.get("of a session") is None


def test_writes_happen_once_and_in_order_while_leaders_change() -> None:
    with three_nodes() as nodes:
        for node in nodes.values():
            node.start()
        for node in nodes.values():
            node.wait_ready(30)
        client = nodes["a"].client()
        futures = []
        for number in range(600):
            futures.append(client.submit(op.increment("n"), timeout=60))
            if number in (100, 300):
                # Stop the leader, unless it is the client's own node.
                leader = client.status()["leader"]
                if leader not in (None, "a"):
                    nodes[leader].stop()
                    break
        assert [future.result() for future in futures] == list(range(1, len(futures) + 1))
        for _ in range(100):
            client.increment("n", timeout=60)
        row = client.get("n", timeout=60)
        assert row is not None
        assert int(row.value) == len(futures) + 100


def test_state_callbacks_report_each_change() -> None:
    with three_nodes() as nodes:
        states: list[State] = []

        def record_and_fail(state: State) -> None:
            states.append(state)
            raise RuntimeError("a failing callback does not affect the others")

        def wait_for(state: State) -> None:
            assert until(lambda: bool(states) and states[-1] is state, 30)

        node = nodes["a"].start()
        client = node.client()
        client.on_state(record_and_fail)
        until_then: list[State] = []
        end = client.on_state(until_then.append)
        nodes["b"].start()
        wait_for(State.CONNECTED)
        assert until(lambda: bool(until_then) and until_then[-1] is State.CONNECTED, 30)
        end()
        end()
        nodes["b"].stop()
        wait_for(State.SUSPENDED)
        nodes["c"].start()
        wait_for(State.CONNECTED)
        node.stop()
        wait_for(State.LOST)
        assert State.LOST not in until_then


def test_state_callbacks_run_in_the_event_loop() -> None:
    async def body() -> None:
        loop = asyncio.get_running_loop()
        async with quorate.aio.Node("a", durability="memory") as node:
            reported: asyncio.Future[State] = loop.create_future()
            client = node.client()
            client.on_state(lambda state: None if reported.done() else reported.set_result(state))
            await node.stop()
            assert await asyncio.wait_for(reported, 30) in (State.SUSPENDED, State.LOST, State.CONNECTED)

    asyncio.run(body())


@pytest.mark.native
def test_limit_ends_a_session_that_is_still_renewed(client: Any) -> None:
    lost = threading.Event()
    session = client.session(ttl=30)
    session.on_lost(lost.set)
    client.put("mine", b"v", session=session)
    session.limit(60)
    session.limit(0.2)
    assert lost.wait(20)
    assert not session.alive
    called_later = threading.Event()
    session.on_lost(called_later.set)
    assert called_later.wait(20)
    # The cluster still has the keys, and would keep them for the rest of the ttl.
    assert client.get("mine") is not None
    session.close()
    assert client.get("mine") is None
    session.close()


def test_closing_a_session_does_not_call_on_lost(client: Any) -> None:
    lost = threading.Event()
    with client.session(ttl=30) as session:
        session.on_lost(lost.set)
        with pytest.raises(InvalidArgument):
            session.limit(-1)
    assert not lost.wait(0.1)


def test_writes_continue_in_a_new_session_after_the_shared_one_ended() -> None:
    async def main() -> None:
        async with quorate.aio.local() as client:
            first = await client.put("k", b"1")
            backend = client._core.backend
            shared = backend._default_session()
            backend._engine().propose(commands.session_end(shared.session, SessionEnd.FORCED), 20.0).wait()
            revisions = await asyncio.gather(*(client.put("k", b"%d" % number) for number in range(30)))
            assert min(revisions) > first
            assert backend._default_session().session != shared.session

    asyncio.run(main())


@pytest.mark.native
@pytest.mark.parametrize("over_socket", [False, True])
def test_first_callback_hears_of_a_loss_before_its_thread_has_started(one_node, over_socket, monkeypatch):
    may_read, lost, next_events = threading.Event(), threading.Event(), background._next_events
    monkeypatch.setattr(background, "_next_events", lambda *arguments: may_read.wait() and next_events(*arguments))
    with quorate.connect(url_of(one_node)) if over_socket else quorate.local() as client:
        try:
            session = client.session(10)
            session.on_lost(lost.set)
            session.limit(0)
            until(lambda: session._client_session.state == "lost")
            client.put("the event", b"has been posted")
        finally:
            may_read.set()
        assert lost.wait(30)
