"""What a node's Python code posts is served by the native loop, which also collects messages for that code."""

import pytest

import quorate
from node.clusters import Cluster
from node.secret_files import quorate_secret
from quorate.engine.addresses import parse_address
from quorate.engine.secret import read_secret
from quorate.node.cluster.bulletin import read_bulletin

PATIENCE = 30.0


def read(node, message=b"", secret=None):
    return read_bulletin(parse_address(node.address), secret and read_secret(secret), PATIENCE, message)[1]


def test_topics_are_served_and_shown_in_the_status_until_they_are_removed():
    with Cluster(1) as cluster:
        node = cluster.nodes["a"]
        node.bulletin.post("weather", {"is_dry": True})
        assert read(node)["weather"] == node.status()["weather"] == {"is_dry": True}
        node.bulletin.post("weather", None)
        assert "weather" not in read(node)


def test_node_that_refuses_clients_says_why_and_still_serves_its_bulletin():
    with Cluster(1) as cluster:
        node = cluster.nodes["a"]
        node.bulletin.post("weather", "dry")
        node.bulletin.refuse_clients("it rests " + "ä" * 200)
        assert read(node)["weather"] == "dry"
        with quorate.connect(f"quorate://{node.address}") as client:
            with pytest.raises(quorate.NotHappened, match="it rests ää"):
                client.get("key", timeout=2)
            node.bulletin.refuse_clients("")
            assert client.get("key", timeout=PATIENCE) is None


def test_messages_are_bounded():
    with Cluster(1) as cluster:
        node = cluster.nodes["a"]
        read(node, b"x" * 1025)
        for number in range(260):
            read(node, b"%d" % number)
        assert node._run.take_messages() == [b"%d" % number for number in range(256)]
        assert node._run.take_messages() == []


def test_only_an_operator_may_leave_a_message(tmp_path):
    secret, grant = tmp_path / "cluster.key", tmp_path / "app.key"
    quorate_secret("new", secret)
    quorate_secret("grant", "app", "--secret", secret, "--write", "app/", "-o", grant)
    with Cluster(1, secret=secret) as cluster:
        node = cluster.nodes["a"]
        node.bulletin.post("weather", "dry")
        assert read(node, secret=grant)["weather"] == "dry"
        with pytest.raises(quorate.AccessDenied):
            read(node, b"from the app", grant)
        read(node, b"from the operator", secret)
        assert node._run.take_messages() == [b"from the operator"]
