"""Services are registered while a process lives. Clients list them and pick one for each request."""

from __future__ import annotations

import asyncio
import http.server
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from node.clusters import until
from quorate import InvalidArgument, Rejected, Unreachable
from quorate.backends.service import NoSpace
from quorate.services import CallCheck, Check, HTTPCheck, TCPCheck, TTLCheck
from quorate.services.listing import KeyListing
from quorate.testing import ProcessCluster

PATIENCE = 30.0
SOON = {"interval": 0.05, "timeout": 0.5}


def addresses(instances: Any) -> list[str]:
    return [str(instance) for instance in instances]


def test_instance_is_listed_while_it_is_registered(client: Any) -> None:
    services = client.services
    registration = services.register("api", "127.0.0.1", "8000", tags=["v2"], metadata={"zone": "a"}, weight=2)
    (instance,) = services.discover("api")
    assert (instance.service, instance.address, instance.port, instance.tags) == ("api", "127.0.0.1", 8000, ("v2",))
    assert (instance.metadata, instance.weight, instance.status) == ({"zone": "a"}, 2.0, "passing")
    assert services.discover("api", tag="v1") == []
    assert services.discover() == [instance]
    registration.update(tags=["v3"], weight=1.0)
    assert services.discover("api", tag="v3")[0].metadata == {"zone": "a"}
    assert str(services.pick("api")) == "127.0.0.1:8000"
    registration.close()
    registration.close()
    assert services.discover("api") == []
    with pytest.raises(Rejected, match="is not registered any more"):
        registration.update(weight=2.0)


def test_picks_follow_the_cluster(client: Any) -> None:
    services = client.services
    with pytest.raises(Unreachable, match="no instance of the service 'api' is registered"):
        services.pick("api")
    first = services.register("api", "::1", 1)
    assert until(lambda: _picked_addresses(services) == {"[::1]:1"}, PATIENCE)
    second = services.register("api", "127.0.0.1", 2)
    assert until(lambda: _picked_addresses(services) == {"[::1]:1", "127.0.0.1:2"}, PATIENCE)
    first.drain()
    assert until(lambda: _picked_addresses(services) == {"127.0.0.1:2"}, PATIENCE)
    assert addresses(services.discover("api")) == ["127.0.0.1:2"]
    assert addresses(services.discover("api", include_unavailable=True)) == ["127.0.0.1:2", "[::1]:1"]
    second.drain()
    assert until(lambda: not _picked_addresses(services), PATIENCE)
    with pytest.raises(Unreachable, match=r"none of the 2 instances .* is available: 127.0.0.1:2 is draining"):
        services.pick("api")


def _picked_addresses(services: Any) -> set[str]:
    """Return all addresses that are picked now."""
    try:
        return {str(services.pick("api")) for _ in range(4)}
    except Unreachable:
        return set()


def test_watch_reports_changes_of_instances(client: Any) -> None:
    services = client.services
    watch = services.watch("api")
    assert watch.next() == ()
    registration = services.register("api", "127.0.0.1", 1)
    assert addresses(watch.next(PATIENCE)) == ["127.0.0.1:1"]
    everything = services.watch()
    assert addresses(everything.next()) == ["127.0.0.1:1"]
    registration.drain()
    assert watch.next(PATIENCE)[0].status == "draining"
    registration.close()
    assert watch.next(PATIENCE) == ()
    watch.close()
    everything.close()


def test_processes_behind_one_address_are_one_instance(one_node: quorate.Node, threads: quorate.Client) -> None:
    services = threads.services
    first = services.register("api", "127.0.0.1", 8000, tags=["old"])
    with services.register("api", "127.0.0.1", 8000, tags=["new"]) as second:
        assert [instance.tags for instance in services.discover("api")] == [("new",)]
        first.drain()
        assert [instance.status for instance in services.discover("api")] == ["passing"]
        first.close()
        assert [instance.tags for instance in services.discover("api")] == [("new",)]
        second.drain()
        assert services.discover("api") == []


def test_killed_process_disappears(one_node: quorate.Node, threads: quorate.Client) -> None:
    url = f"{url_of(one_node).rstrip('/')}/{threads._core.prefix.decode()}"
    program = (
        "import quorate, sys, time; client = quorate.connect(sys.argv[1]);"
        "client.services.register('api', '127.0.0.1', 8000, ttl=10.0); print('ready', flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", program, url], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        assert addresses(threads.services.discover("api")) == ["127.0.0.1:8000"]
        process.kill()
        assert until(lambda: threads.services.discover("api") == [], PATIENCE)


def test_lost_session_is_replaced(threads: quorate.Client) -> None:
    with threads.services.register("api", "127.0.0.1", 8000, ttl=2.0) as registration:
        old = registration._registrar._listing._session
        old.limit(0)  # as if the process had been paused for longer than the time to live
        assert until(lambda: registration._registrar._listing._session is not old, PATIENCE)
        assert until(lambda: addresses(threads.services.discover("api")) == ["127.0.0.1:8000"], PATIENCE)


def test_failed_registration_leaves_nothing(threads: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The key may have been written although the answer was lost."""
    backend = threads._core.backend
    write = backend.write

    def interrupted(*arguments: Any) -> Any:
        yield from write(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(backend, "write", interrupted)
    with pytest.raises(KeyboardInterrupt):
        threads.services.register("api", "127.0.0.1", 1)
    monkeypatch.undo()
    assert threads.services.discover("api") == []


@pytest.mark.slow
@pytest.mark.native
def test_registrations_survive_new_leaders() -> None:
    with ProcessCluster() as cluster, cluster.client() as client:
        with client.services.register("api", "127.0.0.1", 1, ttl=2.0), client.services.watch("api") as watch:
            assert addresses(watch.next(PATIENCE)) == ["127.0.0.1:1"]
            cluster.kill(cluster.leader())
            client.put("k", b"v", timeout=PATIENCE)
            assert watch.next(2.5) is None, "the instance disappeared for a moment"
            assert addresses(client.services.discover("api")) == ["127.0.0.1:1"]
        assert until(lambda: client.services.discover("api", timeout=PATIENCE) == [], PATIENCE)


# Picking


def test_round_robin_follows_weights(threads: quorate.Client) -> None:
    services = threads.services
    for port, weight in ((1, 1.0), (2, 1.0), (3, 2.0)):
        services.register("api", "127.0.0.1", port, weight=weight)
    until(lambda: len(services.discover("api")) == 3, PATIENCE)
    counts = Counter(services.pick("api").port for _ in range(400))
    assert all(abs(counts[port] - expected) <= 1 for port, expected in ((1, 100), (2, 100), (3, 200)))


def test_least_busy_instance_is_picked(threads: quorate.Client) -> None:
    services = threads.services
    for port in (1, 2, 3):
        services.register("api", "127.0.0.1", port, tags=["odd"] if port % 2 else [])

    def pick() -> Any:
        return services.pick("api", strategy="least_outstanding")

    with pick() as one, pick() as two:
        with pick() as three:
            assert {one.port, two.port, three.port} == {1, 2, 3}
            assert (one.outstanding, two.outstanding, three.outstanding) == (1, 1, 1)
        assert all(pick().port == three.port for _ in range(5))
        assert {services.pick("api", tag="odd").port for _ in range(4)} == {1, 3}
    assert one.outstanding == 0
    with pytest.raises(InvalidArgument, match="expected one of round_robin, least_outstanding"):
        services.pick("api", strategy="random")  # type: ignore[arg-type]


def test_key_has_the_same_owner_for_all_clients(one_node: quorate.Node, threads: quorate.Client) -> None:
    for port in (1, 2, 3):
        threads.services.register("api", "127.0.0.1", port)
    with one_node.client() as other:
        inside = other.namespace(threads._core.prefix)
        keys = [f"user:{number}" for number in range(50)]
        owners = [threads.services.pick("api", key=key).port for key in keys]
        assert owners == [inside.services.pick("api", key=key).port for key in keys]
        assert set(owners) == {1, 2, 3}


# Checks


@pytest.fixture
def web() -> Iterator[Any]:
    """An HTTP server on loopback. ``web.status`` is its answer; ``web.hangs`` is set while it answers nothing."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if server.hangs.is_set():
                server.released.wait(PATIENCE)
            self.send_response(server.status if self.path == "/health" else 404)
            self.send_header("Location", "/health")
            self.end_headers()

        def log_message(self, *arguments: Any) -> None: ...

    server: Any = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.status, server.hangs, server.released = 200, threading.Event(), threading.Event()
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    yield server
    server.released.set()
    server.shutdown()
    thread.join()
    server.server_close()


def status(services: Any, name: str = "api") -> str:
    (instance,) = services.discover(name, include_unavailable=True)
    return str(instance.status)


def test_http_checks(client: Any, web: Any) -> None:
    services = client.services
    check = HTTPCheck("/health", **SOON)
    with services.register("api", "127.0.0.1", web.server_port, check=check):
        assert until(lambda: status(services) == "passing", PATIENCE)
        web.status = 503
        assert until(lambda: status(services) == "failing", PATIENCE)
        assert services.discover("api", include_unavailable=True)[0].reason == "GET /health was answered with 503"
        web.status = 302
        web.status = 204
        assert until(lambda: status(services) == "passing", PATIENCE)


def test_redirect_is_not_followed(threads: quorate.Client, web: Any) -> None:
    web.status = 302
    with threads.services.register("api", "127.0.0.1", web.server_port, check=HTTPCheck("/health", fall=1, **SOON)):
        registrar = threads.services._registrars[-1]
        assert until(lambda: "302" in registrar._monitors[0].reason, PATIENCE)
        assert status(threads.services) == "failing"


def test_check_that_hangs_counts_as_failed(client: Any, web: Any) -> None:
    services = client.services
    check = HTTPCheck("/health", interval=0.05, timeout=0.2)
    with services.register("api", "127.0.0.1", web.server_port, check=check) as registration:
        assert until(lambda: status(services) == "passing", PATIENCE)
        web.hangs.set()
        assert until(lambda: status(services) == "failing", PATIENCE)
        web.hangs.clear()
        web.released.set()
        assert until(lambda: status(services) == "passing", PATIENCE)
        registration.drain()


def test_function_that_never_returns_is_started_once(threads: quorate.Client) -> None:
    calls, release = [], threading.Event()

    def hang() -> None:
        calls.append(1)
        release.wait(PATIENCE)

    with threads.services.register("api", "127.0.0.1", 1, check=CallCheck(hang, interval=0.02, timeout=0.02, fall=3)):
        monitor = threads.services._registrars[-1]._monitors[0]
        assert until(lambda: "did not end within 0.02 s" in monitor.reason, PATIENCE)
        time.sleep(0.1)
        assert len(calls) == 1
        release.set()
        assert until(lambda: status(threads.services) == "passing", PATIENCE)


def test_tcp_checks(client: Any) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        with client.services.register("api", "127.0.0.1", port, check=TCPCheck(**SOON)):
            assert status(client.services) == "failing"
            listener.listen()
            assert until(lambda: status(client.services) == "passing", PATIENCE)


def test_checks_by_time_to_live_and_by_function(threads: quorate.Client) -> None:
    services, well = threads.services, [True]
    check = [TTLCheck(0.3), CallCheck(lambda: well[0], **SOON)]
    with services.register("api", "127.0.0.1", 1, check=check) as registration:
        assert status(services) == "failing"
        stop = threading.Event()

        def beat() -> None:
            while not stop.wait(0.02):
                registration.beat()

        thread = threading.Thread(target=beat)
        thread.start()
        assert until(lambda: status(services) == "passing", PATIENCE)
        well[0] = False
        assert until(lambda: status(services) == "failing", PATIENCE)
        well[0] = True
        assert until(lambda: status(services) == "passing", PATIENCE)
        stop.set()
        thread.join()
        assert until(lambda: status(services) == "failing", PATIENCE)
        assert "beat()" in services.discover("api", include_unavailable=True)[0].reason


def test_coroutine_function_can_check_in_asyncio(threads: quorate.Client) -> None:
    async def well() -> bool:
        await asyncio.sleep(0)
        return True

    async def example() -> None:
        async with quorate.aio.local() as client, client.services.register("api", "127.0.0.1", 1, check=well):
            while not await client.services.discover("api"):
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(example(), PATIENCE))
    with pytest.raises(InvalidArgument, match=r"use quorate\.aio"):
        threads.services.register("api", "127.0.0.1", 1, check=well)


# Invalid input


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (("", "127.0.0.1", 1), "invalid service name"),
        ((5, "127.0.0.1", 1), "expected text"),
        (("api", "0.0.0.0", 1), "nobody can connect to it"),
        (("api", "", 1), "expected a host name or an IP address"),
        (("api", "http://127.0.0.1", 1), "invalid address"),
        (("api", "127.0.0.1:80", 1), "invalid address"),
        (("api", "127.0.0.1", 0), "port 0"),
        (("api", "127.0.0.1", 70000), "expected host:port"),
        (("api", "127.0.0.1", "http"), "expected host:port"),
    ],
)
def test_invalid_addresses_are_refused(threads: quorate.Client, arguments: Any, advice: str) -> None:
    with pytest.raises(InvalidArgument, match=advice):
        threads.services.register(*arguments)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"tags": "v2"}, "expected a list of strings"),
        ({"metadata": ["a"]}, "expected a dictionary"),
        ({"weight": 0}, "expected a number above 0"),
        ({"check": "/health"}, r"expected HTTPCheck\(\"/health\"\)"),
        ({"check": Check()}, "expected HTTPCheck"),
        ({"ttl": 0}, "invalid ttl 0: expected a number of seconds above 0"),
    ],
)
def test_invalid_options_are_refused(threads: quorate.Client, options: Any, advice: str) -> None:
    with pytest.raises(InvalidArgument, match=advice):
        threads.services.register("api", "127.0.0.1", 1, **options)


@pytest.mark.parametrize(
    "make",
    [
        lambda: HTTPCheck("health"), lambda: HTTPCheck("http://elsewhere/"), lambda: HTTPCheck("/\r\nX: 1"),
        lambda: TCPCheck(interval=0), lambda: TCPCheck(timeout=-1), lambda: TCPCheck(fall=0), lambda: TTLCheck(0),
        lambda: CallCheck("x"),  # type: ignore[arg-type]
    ],
)  # fmt: skip
def test_invalid_checks_are_refused(make: Callable[[], Any]) -> None:
    with pytest.raises(InvalidArgument, match="expected"):
        make()


def test_entries_of_other_programs_are_ignored(threads: quorate.Client) -> None:
    threads.put(".quorate/services/api/127.0.0.1:1/x", b"by hand")
    threads.put(".quorate/services/api", b"by hand")
    assert threads.services.discover("api") == threads.services.discover() == []


def test_names_may_contain_a_slash(threads: quorate.Client) -> None:
    with threads.services.register("team/api%", "127.0.0.1", 1):
        assert [instance.service for instance in threads.services.discover()] == ["team/api%"]
        assert threads.services.discover("team") == []
        assert threads.services.pick("team/api%").port == 1


@pytest.mark.parametrize(
    "details", [{"tags": ["v\udcff"]}, {"metadata": {"zone": "\ud800"}}, {"metadata": {"\udcff": "a"}}]
)
def test_text_that_would_change_is_refused(client: Any, details: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match="UTF-8"):
        client.services.register("api", "127.0.0.1", 8000, **details)
    with client.services.register("api", "127.0.0.1", 8000) as registration, pytest.raises(InvalidArgument):
        registration.update(**details)


@pytest.mark.native
def test_instance_outlasts_a_full_service(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    write, refusals = KeyListing.write, [NoSpace("the database is full")]

    def refuse_once(listing: KeyListing, *arguments: Any) -> Any:
        if refusals:
            raise refusals.pop()
        return write(listing, *arguments)

    with client.services.register("api", "127.0.0.1", 8000) as registration:
        monkeypatch.setattr(KeyListing, "write", refuse_once)
        registration.update(tags=["v2"], timeout=PATIENCE)
        assert not refusals
        assert addresses(client.services.discover("api", tag="v2")) == ["127.0.0.1:8000"]
