"""A client leaves a ZooKeeper server that is silent, but does not take its own delays for silence."""

import contextlib
import os
import selectors
import threading
from types import SimpleNamespace

import pytest

import quorate
from backends.setups import PATIENCE
from quorate.backends import watches
from quorate.backends.zookeeper import connection as connections
from quorate.backends.zookeeper.names import path_of
from quorate.backends.zookeeper.service import ZooKeeper
from quorate.backends.zookeeper.wire import ListNames


@pytest.fixture
def deployment(deployments):
    return deployments.new("zookeeper-3.8", "plain")


@pytest.fixture
def client(deployment, monkeypatch):
    """A client with a long lease, which only the test renews."""
    monkeypatch.setattr(ZooKeeper, "_renew_sessions", lambda service: None)
    monkeypatch.setattr("quorate.backends.sessions.TTL_SECONDS", 40.0)
    with quorate.connect(deployment.url, timeout=PATIENCE) as client:
        client.get("key")
        yield client


@pytest.fixture
def connection(client):
    [connection] = client._core.backend.service._connections
    return connection


@contextlib.contextmanager
def paused(deployment):
    [server] = deployment.cluster.members
    server.pause()
    try:
        os.waitpid(server.process.pid, os.WUNTRACED)  # until all its threads have stopped
        yield
    finally:
        server.resume()


def leaves_after(connection, share):
    """Return whether a connection is ended if a renewal has no answer after a share of the lease."""
    connection.renew()
    later = connection._renewing_since + share * connection.ttl
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(connections, "time", SimpleNamespace(monotonic=lambda: later))
        connection.renew()
    return connection._renewing_since is None


@pytest.mark.parametrize("delay", ["decodes an answer", "handles an event", "has not read an answer"])
def test_client_stays_while_its_own_thread_is_late(deployment, client, connection, delay):
    is_held, may_go_on = threading.Event(), threading.Event()

    def hold(*_):
        is_held.set()
        may_go_on.wait(PATIENCE)

    class SlowListing(ListNames):
        deserialize = hold

    connection.handle_event = hold
    path = path_of(client._core.prefix + b"key")
    connection.call("exists_async", path, watch=hold).wait(PATIENCE)
    with quorate.connect(deployment.url, timeout=PATIENCE) as writer, contextlib.ExitStack() as stack:
        stack.callback(may_go_on.set)
        if delay == "decodes an answer":
            connection.read(SlowListing("/", None))
        elif delay == "handles an event":
            writer.put("key", b"value")
        else:
            connection.soon(hold)
            assert is_held.wait(PATIENCE)
            writer.put("key", b"value")
            with selectors.DefaultSelector() as selector:
                selector.register(connection.client._connection._socket, selectors.EVENT_READ)
                assert selector.select(PATIENCE)
        assert is_held.wait(PATIENCE)
        assert not leaves_after(connection, 0.5)


@pytest.mark.parametrize(
    ("read", "share", "leaves"), [("read", 0.3, True), ("read_large", 0.3, False), ("read_large", 0.5, True)]
)
def test_server_may_be_silent_for_longer_while_it_builds_a_large_answer(deployment, connection, read, share, leaves):
    is_idle = threading.Event()
    connection.soon(is_idle.set)
    assert is_idle.wait(PATIENCE)
    with paused(deployment):
        getattr(connection, read)(ListNames("/", None))
        assert leaves_after(connection, share) == leaves


@pytest.mark.parametrize(("request_name", "arguments"), [("read_and_follow", ()), ("events", (0, False))])
def test_first_state_of_a_watch_is_awaited_only_while_the_server_answers(
    deployment, client, monkeypatch, request_name, arguments
):
    monkeypatch.setattr(watches, "LOAD_SECONDS", PATIENCE)
    monkeypatch.setattr(watches, "FIRST_STATE_SECONDS", 0.0)
    follow, request = watches.Watches._follow, getattr(client._core.backend, request_name)
    with contextlib.ExitStack() as stack:

        def pause_and_follow(*arguments):
            stack.enter_context(paused(deployment))
            return follow(*arguments)

        monkeypatch.setattr(watches.Watches, "_follow", pause_and_follow)
        with pytest.raises(quorate.NoQuorum, match="did not answer in time"):
            client._runner.run(request(b"a/", b"a0", *arguments, 0.2))
