"""Real nodes with ``peers`` found one cluster, or say what they wait for."""

import asyncio
import socket

import pytest

import quorate
import quorate.aio
from autopilot.fleet import PATIENCE
from cli.running import Command, fetch, invoke, is_listening
from node.secret_files import quorate_secret
from polling import until


def test_call_that_begins_before_the_founding_succeeds(fleet):
    with fleet.start("a").client() as client:
        fleet.waits("a", "3 nodes to form a cluster")
        with pytest.raises(quorate.NoQuorum, match="3 nodes to form a cluster"):
            fleet.nodes["a"].wait_ready(0.5)
        written = client.submit(quorate.op.put("key", b"early"), timeout=PATIENCE)
        fleet.run("bc")
        written.result()
    assert fleet.get("c") == b"early"
    assert fleet.roles("c") == ("abc", "")


def test_empty_majority_founds_nothing_while_a_peer_is_silent(fleet):
    fleet.run("abc")
    cluster = fleet.card("a")["cluster"]
    fleet.kill("a")
    fleet.lose("bc")
    fleet.start("bcd")
    for name in "bcd":
        fleet.waits(name, f"an answer from {fleet.address('a')} (Connection refused), because")
    with quorate.connect(fleet.url("b")) as client, pytest.raises(quorate.NotHappened, match="waits for an answer"):
        client.get("key", consistency="local", timeout=2)
    fleet.start("a")
    fleet.waits(
        "a",
        "no running node with the data of b, c; start them again, and the cluster continues; "
        "a recovery can lose writes, so only if they are gone for good, run `quorate recover",
    )
    fleet.waits("b", f"a leader of the cluster {cluster}")


def test_node_with_a_cluster_id_founds_none_and_joins_no_other(fleet):
    fleet.start("b", size=1, cluster="0A" * 16)
    fleet.waits("b", "0a" * 16)
    fleet.run("a", size=1, peers=f"127.0.0.3:{fleet.port}")
    until(lambda: fleet.has_read_card("b", "a"))
    assert fleet.card("b")["cluster"] == ""
    fleet.stop("b")
    fleet.run("b", size=1, cluster=fleet.card("a")["cluster"])
    fleet.stop("b")
    with pytest.raises(quorate.ConfigError, match="but the setting `cluster` is 0a0a"):
        fleet.start("b", cluster="0a" * 16)


def test_only_the_secret_of_the_cluster_lets_a_node_join(fleet, tmp_path):
    secret, other, grant = (tmp_path / f"{name}.key" for name in ("cluster", "other", "operator"))
    quorate_secret("new", secret)
    quorate_secret("new", other)
    quorate_secret("grant", "operator", "--operator", "--secret", secret, "-o", grant)
    fleet.run("a", size=1, secret=secret)
    with pytest.raises(quorate.ConfigError, match="contains a grant"):
        fleet.start("b", secret=grant)
    fleet.start("b", size=1, secret=other)
    fleet.waits("b", "rejected the secret")
    fleet.run("c", size=1, secret=secret)
    assert fleet.roles("a") == ("a", "c")


def test_waiting_node_keeps_its_directory_locked(fleet):
    fleet.start("a")
    with pytest.raises(quorate.ConfigError, match="already open"):
        fleet.start("b", data_dir=fleet.folder / "a")


def test_name_and_address_have_defaults(fleet, monkeypatch):
    secret = fleet.folder / "cluster.key"
    quorate_secret("new", secret)
    settings = {"size": 1, "secret": secret, "data_dir": fleet.folder / "data", "listen": f"0.0.0.0:{fleet.port}"}

    async def identify():
        async with quorate.aio.Node(peers=f"127.0.0.1:{fleet.port}", **settings) as node, node.client() as client:
            await node.wait_ready(PATIENCE)
            return [(member.name, member.address) for member in await client.members()]

    expected = [(socket.gethostname(), f"127.0.0.1:{fleet.port}")]
    assert asyncio.run(identify()) == expected
    monkeypatch.setattr(socket, "gethostname", lambda: "renamed")
    assert asyncio.run(identify()) == expected


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"peers": " , "}, "peers is empty"),
        ({"peers": {"a": "h:1"}}, "invalid peers"),
        ({"peers": "a=h:1"}, "expected host:port"),
        ({"peers": "0.0.0.0:7400"}, "nobody can connect"),
        ({"advertise": "[::]:7400"}, "nobody can connect"),
        ({"size": 0}, "invalid size"),
        ({"size": True}, "invalid size"),
        ({"replace_after": "60"}, "invalid replace_after"),
        ({"cluster": "production"}, "32 hexadecimal digits"),
        ({"peers": None}, "needs a name"),
    ],
)
def test_invalid_setting_is_explained(settings, words):
    with pytest.raises(quorate.ConfigError, match=words):
        quorate.Node(**{"peers": "127.0.0.1:1", "durability": "memory", **settings})


@pytest.mark.parametrize("settings", [{"size": 3}, {"voter": False}], ids=["size", "voter"])
def test_node_that_expects_others_forms_no_cluster_without_peers(settings):
    with pytest.raises(quorate.ConfigError, match="would form a cluster of its own"):
        quorate.Node("a", durability="memory", **settings)


def test_settings_of_the_policy_are_ignored_without_peers(caplog, tmp_path):
    for size in 1, 3:  # a node with data forms nothing
        with quorate.Node("a", size=size, data_dir=tmp_path) as node:
            node.wait_ready(PATIENCE)
    assert "the setting size is ignored" in caplog.text


def test_served_node_is_live_but_not_ready_while_it_waits(tmp_path):
    a, b, http = (f"{tmp_path}/{name}.sock" for name in ("a", "b", "http"))
    (tmp_path / "node.toml").write_text(f'peers = ["unix:{a}", "unix:{b}"]\nsize = 2\nreplace_after = 30\n')

    def serve(name, address, *more):
        own = "--name", name, "--data-dir", name, "--listen", f"unix:{address}"
        return Command("serve", "--config", "node.toml", *own, *more, cwd=tmp_path)

    def status_once_the_node_answers():
        status = invoke("status", "--url", f"unix:{a},unix:{b}", "--timeout", "2", cwd=tmp_path)
        return status if "waits" in status.output else None

    with serve("a", a, "--http", f"unix:{http}") as first:
        until(lambda: is_listening(http) and b"b.sock" in fetch(http, "/ready")[1])
        assert [fetch(http, path)[0] for path in ("/live", "/ready")] == [200, 503]
        status = until(status_once_the_node_answers)
        assert status.exit_code == 1
        assert "start the cluster" not in status.output
        with serve("b", b) as second:
            until(lambda: fetch(http, "/ready")[0] == 200)
            until(lambda: invoke("status", "--url", f"unix:{a}", cwd=tmp_path).exit_code == 0)
            assert [second.end(), first.end()] == [0, 0]
