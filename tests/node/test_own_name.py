"""A node waits for its name, as the replacement of a pod has to."""

import asyncio
import itertools
import socket

import pytest

import quorate
from cli.running import PATIENCE, Command, fetch
from polling import until
from quorate.errors import ConfigError
from quorate.node.cluster import own_name

STALE = "192.0.2.1"  # only bound, never called


@pytest.fixture
def answer_with(monkeypatch):
    """Return a function that sets the next answers for names in .test. None means unknown, and the last one stays."""
    lookup = socket.getaddrinfo
    monkeypatch.setattr(own_name, "PAUSE_SECONDS", 0.01)

    def answer_with(*hosts):
        answers = itertools.chain(hosts, itertools.repeat(hosts[-1]))

        def getaddrinfo(host, *arguments, **options):
            if host.endswith(".test") and (host := next(answers)) is None:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            return lookup(host, *arguments, **options)

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    return answer_with


@pytest.mark.parametrize("shared", [False, True])
def test_node_outlasts_an_unknown_and_a_stale_name(answer_with, tmp_path_factory, shared):
    answer_with(None, STALE, "127.0.0.1", None)
    with quorate.Node("a", members={"a": "a.test:0"}, data_dir=tmp_path_factory.mktemp("a"), shared=shared) as node:
        node.wait_ready(PATIENCE)
        assert node.address.startswith("a.test:")


def test_node_that_has_run_waits_for_any_name(answer_with, tmp_path):
    for answers in (["127.0.0.1"], [STALE, STALE, "127.0.0.1"]):
        answer_with(*answers)
        with quorate.Node("a", listen="other.test:0", data_dir=tmp_path) as node:
            assert node.running


@pytest.mark.parametrize(("host", "waits"), [(STALE, False), ("typo.test", False), ("a.test", True)])
def test_wrong_address_is_still_a_config_error(answer_with, monkeypatch, caplog, host, waits):
    answer_with(STALE)
    monkeypatch.setattr(own_name, "WAIT_SECONDS", 0.05)
    with pytest.raises(ConfigError, match=f"{host}:0: not an address of this machine"):
        quorate.Node("a", listen=f"{host}:0", durability="memory", insecure=True).start()
    assert ("to resolve" in caplog.text) == waits


@pytest.mark.parametrize("ending", ["cancel", "stop"])
def test_wait_can_be_ended(answer_with, monkeypatch, caplog, ending):
    answer_with(None)
    monkeypatch.setattr(own_name, "WAIT_SECONDS", float("inf"))
    node = quorate.aio.Node("a", listen="a.test:0", durability="memory")

    async def main():
        starting = asyncio.create_task(node.start())
        await asyncio.to_thread(until, lambda: "to resolve" in caplog.text)
        if ending == "stop":
            await node.stop()
            await starting

    asyncio.run(main())  # cancels the task, and waits for its thread
    assert not node.running


def test_waiting_server_is_live_and_obeys_sigterm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    words = ["--name=a", "--listen=a.no!host.invalid:1", "--data-dir=a", "--http=unix:http"]  # libc asks no server
    with Command("serve", *words, cwd=tmp_path) as server:
        server.line("to resolve")
        assert (fetch("http", "/live")[0], fetch("http", "/ready")[0]) == (200, 503)
        assert server.end() == 0
