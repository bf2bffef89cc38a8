"""The process that runs a shared node reads its copy directly."""

import os
import tempfile
import warnings

import pytest

import quorate
from quorate.testing.processes import reserve_port
from recipes.waiting import until


@pytest.fixture
def data_dir():
    with tempfile.TemporaryDirectory() as folder:  # short enough for a socket
        yield folder


def test_local_reads_send_no_request_and_see_own_writes(data_dir):
    with quorate.Node("a", data_dir=data_dir, shared=True) as node, node.client() as client:
        node.wait_ready(30)
        for number in range(50):
            client.put("k", b"%d" % number)
            assert client.get("k", consistency="local").value == b"%d" % number
        before = node.status()["clients"]["asks"]
        for _ in range(100):
            row = client.get("k", consistency="local")
            assert client.get_many(["k"], consistency="local") == client.range(consistency="local") == [row]
            assert client.count(consistency="local") == 1
        assert node.status()["clients"]["asks"] < before + 20


def test_local_reads_go_on_when_the_node_moves(data_dir):
    with (
        quorate.Node("a", data_dir=data_dir, shared=True) as first,
        first.client() as client,
        quorate.Node("a", data_dir=data_dir, shared=True) as second,
        second.client() as other,
    ):
        revision = other.put("k", b"new", timeout=30)
        until(lambda: client.get("k", consistency="local"))
        first.stop()
        assert client.get("k", consistency="local", timeout=30).mod_revision == revision
        assert second.running


def test_rows_stay_valid_in_a_forked_child(data_dir):
    with quorate.Node("a", data_dir=data_dir, shared=True) as node, node.client() as client:
        client.put("k", b"value", timeout=30)
        rows = [client.get("k", consistency="local"), *client.get_many(["k"], consistency="local")]
        rows += client.range(consistency="local")
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            child = os.fork()
        if child == 0:
            try:
                rows.append(client.get("k", consistency="local", timeout=30))
                os._exit([row.value for row in rows] != [b"value"] * 4)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0


def test_first_local_read_of_a_forked_child_needs_no_majority(data_dir):
    with reserve_port() as first, reserve_port() as second:
        members = {name: f"127.0.0.1:{port.getsockname()[1]}" for name, port in (("a", first), ("b", second))}
        with quorate.Node("a", members=members, data_dir=f"{data_dir}/a", shared=True) as node, node.client() as client:
            with quorate.Node("b", members=members, data_dir=f"{data_dir}/b"):
                client.put("k", b"value", timeout=30)
                until(lambda: client._core.backend.copy())
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                child = os.fork()
            if child == 0:
                try:
                    os._exit(client.get("k", consistency="local", timeout=10).value != b"value")
                finally:
                    os._exit(2)
            assert os.waitpid(child, 0)[1] == 0
