"""How old a copy is, when the cluster loses its majority."""

import contextlib
import math
import time

import pytest

import quorate
from node.clusters import PATIENT, free_sockets
from quorate.errors import NoQuorum
from quorate.mapping import follower
from recipes.waiting import until


@pytest.fixture
def nodes():
    sockets = dict(zip("abc", free_sockets(3), strict=True))
    members = {name: f"127.0.0.1:{listener.getsockname()[1]}" for name, listener in sockets.items()}
    with contextlib.ExitStack() as stack:
        started = [
            stack.enter_context(
                quorate.Node(name, members=members, listen=sockets[name], durability="memory", config=PATIENT)
            )
            for name in members
        ]
        for node in started:
            node.wait_ready(30)
        yield started


def test_copies_age_during_an_outage_and_max_age_refuses_them(nodes, monkeypatch):
    monkeypatch.setattr(follower, "CONFIRM_SECONDS", 0.25)
    with nodes[0].client() as embedded, quorate.connect(f"quorate://{nodes[0].address}") as remote:
        clients = embedded, remote
        remote.put("config/rate", b"1")
        embedded.services.register("api", "127.0.0.1", 80)
        for client in clients:
            assert client.get("config/rate").value == b"1"
            client.services.pick("api")
        copies = [*clients, *(client.mapping("config/") for client in clients), *(c.services for c in clients)]
        idle_since = time.monotonic() + 0.1
        until(lambda: all(copy.age < time.monotonic() - idle_since for copy in copies))  # without any request

        nodes[1].stop()
        nodes[2].stop()
        cut_at = time.monotonic()
        until(lambda: time.monotonic() > cut_at + 0.6)
        for client in clients:
            assert client.get("config/rate", consistency="local").value == b"1"
            assert client.get("config/rate", consistency="local", max_age=600).value == b"1"
            with pytest.raises(NoQuorum, match=r"not confirmed this copy for .* max_age is 0\.5 s"):
                client.get("config/rate", consistency="local", max_age=0.5)
            flow = client._core.get_many(["config/rate"], "local", None, 0.5)
            with pytest.raises(NoQuorum):
                next(flow)  # the outage is known now, so further reads wait for nothing
        seconds = time.monotonic() - cut_at
        assert all(copy.age >= seconds for copy in copies)


def test_node_that_has_never_caught_up_has_no_age_and_answers_no_local_read():
    listener, absent = free_sockets(2)
    members = {name: f"127.0.0.1:{each.getsockname()[1]}" for name, each in zip("ab", (listener, absent), strict=True)}
    with (
        absent,
        quorate.Node("a", members=members, listen=listener, durability="memory") as node,
        node.client() as client,
    ):
        assert client.age == math.inf
        with pytest.raises(NoQuorum, match="never caught up"):
            client.get_many(["k"], consistency="local", timeout=0.05)
