"""A forked child begins with what its parent's client had learned: the members, and the cluster's id."""

import asyncio
import contextlib

import pytest

import quorate
import quorate.aio
from api.test_forked_clients import in_child
from cli.running import PATIENCE
from node.served import Served
from polling import until
from quorate.app import App

pytestmark = pytest.mark.native
app = App("forks-after-changes")


@pytest.fixture
def cluster(tmp_path):
    """One node, a, which is the only address of the URL."""
    with Served(tmp_path) as cluster:
        cluster.url = f"quorate://{cluster.addresses['a']}?timeout={PATIENCE}"
        found(cluster)
        yield cluster


def found(cluster, *options):
    cluster.start("a", joining=["--members", f"a={cluster.addresses['a']}", *options])


def replace_a_by_b(cluster):
    cluster.start("b", joining=["--join", cluster.addresses["a"], "--listen", cluster.addresses["b"]])
    with quorate.connect(cluster.url) as client:
        client.replace_member("a", "b", cluster.addresses["b"])
    cluster.stop("a")


@contextlib.contextmanager
def threaded(url):
    with quorate.connect(url) as client:
        yield lambda key: client.increment(key)


@contextlib.contextmanager
def with_asyncio(url):
    async def call(function, *arguments):
        return await function(*arguments)

    client = asyncio.run(call(quorate.aio.connect, url))
    try:
        yield lambda key: asyncio.run(call(client.increment, key))
    finally:
        asyncio.run(call(client.close))


@contextlib.contextmanager
def of_an_app(url):
    async def increment(key):
        return await running._current().running.client.increment(key)

    with app.connect_sync(url) as running:
        yield lambda key: running.call(increment(key))


@pytest.mark.parametrize("connect", [threaded, with_asyncio, of_an_app])
def test_child_finds_the_cluster_after_the_nodes_of_its_url_were_replaced(cluster, connect):
    with connect(cluster.url) as increment:
        assert increment("calls") == 1
        replace_a_by_b(cluster)
        assert increment("calls") == 2
        in_child(lambda: increment("calls"))
        in_child(lambda: in_child(lambda: increment("calls")))  # as a daemon does

        # Another cluster takes the address, and has the same id because its list of members is the same.
        found(cluster, "--data-dir", "another")
        with quorate.connect(cluster.url) as stranger:
            stranger.wait_ready(PATIENCE)
            in_child(lambda: increment("calls"))
            assert stranger.get("calls") is None
        assert increment("calls") == 6


def test_child_refuses_a_cluster_with_another_id_as_its_parent_does(cluster):
    def is_refused():
        with pytest.raises(quorate.NoQuorum) as caught:
            client.get("k", timeout=0.1)
        return "the cluster was replaced" in str(caught.value)

    with quorate.connect(cluster.url) as client:
        client.put("k", b"v")
        cluster.stop("a")
        cluster.start("b", joining=["--members", f"b={cluster.addresses['a']}"])
        until(is_refused)
        in_child(lambda: until(is_refused))


def test_child_of_a_client_that_has_reached_no_node_connects_by_itself(cluster):
    cluster.stop("a")
    with quorate.connect(cluster.url) as client:

        def child():
            with Served(cluster.folder) as own:
                own.addresses = cluster.addresses
                found(own)
                client.put("k", b"v")

        in_child(child)
