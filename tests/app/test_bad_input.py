"""What is wrong with a component, a call or a peer is a typed error, in time, that names the component and key."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import time
import types
from typing import Any

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.support.scenario import play
from quorate import (
    CallFailed,
    ConfigError,
    InvalidArgument,
    LimitExceeded,
    RequestTimeout,
    Unreachable,
    Unsupported,
)
from quorate.limits import VALUE_BYTES_MAX


class Item(msgspec.Struct):
    sku: str
    cents: int = 0


app = q.App("bad")


@app.sharded(slots=4)
class Victim(q.Component[str]):
    async def on_activate(self) -> None:
        if self.key == "broken":
            raise LookupError("no such customer")

    @q.call
    async def add(self, item: Item, note: bytes = b"") -> int:
        return item.cents

    @q.call
    async def hang(self) -> None:
        await asyncio.get_running_loop().create_future()

    @q.call
    async def hang_on(self) -> None:
        """Does not end when it is cancelled, for a while."""
        try:
            await self.hang()
        except asyncio.CancelledError:
            await asyncio.sleep(0.2)

    @q.call
    async def ping(self) -> str:
        return "pong"

    @q.cast
    async def note(self) -> None: ...

    @q.call
    async def flood(self) -> None:
        while True:
            await Victim.at(self.key).note()

    @q.call
    async def number(self) -> int:
        return await self.state.get(int, default=0)

    @q.call
    async def write(self, value: str) -> None:
        await self.state.put(value)

    @q.call
    async def double(self, data: bytes) -> bytes:
        return data * 2

    @q.call
    async def unencodable(self) -> object:
        return object()

    @q.call
    async def mistyped(self) -> int:
        return "one"  # type: ignore[return-value]


both_ways = pytest.mark.parametrize("remote", [False, True], ids=["in the worker", "over a socket"])


@both_ways
def test_arguments_and_keys_of_a_wrong_type_are_named(remote: bool) -> None:
    async def scenario() -> None:
        victim: Any = Victim.at("anna")
        with pytest.raises(
            InvalidArgument, match=r"Victim 'anna': Victim\.add\(\): item\.cents: Expected `int`, got `str`"
        ):
            await victim.add(Item("x", "much"))  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match=r"Victim\.add\(\): item: Expected `Item`, got `int`"):
            await victim.add(5)
        with pytest.raises(ConfigError, match=r"Victim\('anna'\) would be .*: write Victim\.at\('anna'\)"):
            Victim("anna")  # type: ignore[call-arg]
        with pytest.raises(InvalidArgument, match=r"Victim\.add\(\): the argument 'item' is missing"):
            await victim.add()
        with pytest.raises(InvalidArgument, match=r"unexpected argument 'price'; the parameters are: item, note"):
            await victim.add(Item("x"), price=3)
        with pytest.raises(InvalidArgument, match=r"Victim\.add\(\) takes 2 arguments, not 3"):
            await victim.add(Item("x"), b"", 3)
        with pytest.raises(InvalidArgument, match=r"Victim\.at\(7\): the key has the wrong type"):
            Victim.at(7)  # type: ignore[call-overload]
        with pytest.raises(InvalidArgument, match="too long"):
            Victim.at("x" * 2000)
        with pytest.raises(InvalidArgument, match="not valid UTF-8"):
            Victim.at("\udc80")
        with pytest.raises(AttributeError, match=r"Victim 'anna' has no method 'total'.*there are: add, double, flood"):
            _ = victim.total
        with pytest.raises(CallFailed, match=r"Victim 'anna': unencodable\(\) raised TypeError"):
            await victim.unencodable()
        with pytest.raises(CallFailed, match=r"Victim\.mistyped\(\) returned .*correct the method or its annotation"):
            await victim.mistyped()

    play(app, scenario, remote=remote)


@both_ways
def test_component_that_cannot_be_activated_says_why(remote: bool) -> None:
    async def scenario() -> None:
        for _ in range(2):
            with pytest.raises(
                CallFailed, match=r"Victim 'broken' could not be activated: .*no such customer"
            ) as caught:
                await Victim.at("broken").ping()
            assert caught.value.type == "LookupError"

    play(app, scenario, remote=remote)


@both_ways
def test_call_that_never_returns_ends_in_time_and_frees_its_key(remote: bool) -> None:
    async def scenario() -> None:
        assert await Victim.at("a").ping() == "pong"
        begun = time.monotonic()
        with pytest.raises(RequestTimeout, match=r"Victim 'a': Victim\.hang\(\) did not answer"):
            await Victim.at("a", timeout=0.2).hang()
        with pytest.raises(RequestTimeout):
            await Victim.at("a", timeout=0.2).hang_on()
        assert await Victim.at("a").ping() == "pong"
        assert time.monotonic() - begun < 5.0

    play(app, scenario, remote=remote)


def test_component_that_floods_itself_gets_overloaded() -> None:
    async def scenario() -> None:
        with pytest.raises(CallFailed, match="1000 calls wait for Victim 'a' already") as caught:
            await Victim.at("a").flood()
        assert caught.value.type == "Overloaded"
        assert await Victim.at("a").ping() == "pong"

    play(app, scenario, remote=False)


@both_ways
def test_payload_above_the_limit_is_refused_before_it_is_sent(remote: bool) -> None:
    async def scenario() -> None:
        with pytest.raises(LimitExceeded, match=r"Victim 'a': .* at most \d+ bytes"):
            await Victim.at("a").add(Item("x"), b"x" * (VALUE_BYTES_MAX + 100_000))
        assert await Victim.at("a").add(Item("x", 2), b"x" * VALUE_BYTES_MAX) == 2
        if remote:
            with pytest.raises(
                LimitExceeded, match=r"Victim 'a': a message of \d+ bytes is too long: at most \d+ bytes"
            ):
                await Victim.at("a").double(b"x" * VALUE_BYTES_MAX)
            assert await Victim.at("a").ping() == "pong"

    play(app, scenario, remote=remote)


def test_invalid_stored_state_is_explained() -> None:
    async def scenario() -> None:
        victim = Victim.at("a")
        await victim.write("text")
        with pytest.raises(CallFailed, match=r"the stored state of Victim 'a' does not fit int: Expected `int`"):
            await victim.number()
        await app.running.client.put("state/Victim/b", b"by hand")
        with pytest.raises(CallFailed, match=r"the stored state of Victim 'b' cannot be read"):
            await Victim.at("b").number()

    play(app, scenario)


def test_component_without_a_worker_is_named() -> None:
    other = q.App("empty")

    @other.sharded(slots=4)
    class Lonely(q.Component[str]):
        @q.call
        async def ping(self) -> None: ...

    async def main() -> None:
        with pytest.raises(ConfigError, match=r"the app empty is not running in this process"):
            Lonely.at("a")
        async with quorate.aio.local() as client, other.connect(client):
            with pytest.raises(Unreachable, match="Lonely 'a': no worker of the app empty hosts Lonely"):
                await Lonely.at("a", timeout=0.2).ping()

    asyncio.run(main())


def test_workers_have_to_agree_on_a_component() -> None:
    def version(slots: int, *methods: str) -> tuple[q.App, Any]:
        app = q.App("disagreement")

        async def method(self: Any) -> str:
            return "done"

        body = {name: q.call(method) for name in methods}
        Cart = types.new_class("Cart", (q.Component[str],), exec_body=lambda names: names.update(body))
        return app, app.sharded(slots=slots)(Cart)

    async def main() -> None:
        async with quorate.aio.local() as client:
            first, _ = version(4, "old")
            async with first.run(client):
                second, Resized = version(8, "old")
                with pytest.raises(
                    ConfigError,
                    match=r"Cart is sharded with 8 slots here, and sharded with 4 slots for.*--slots Cart=8",
                ):
                    await second.run(client).__aenter__()
                async with second.connect(client):
                    key = next(key for key in map(str, range(100)) if Resized.at(key).slot == 1)
                    with pytest.raises(ConfigError, match="Cart has 4 slots, and the caller declares another number"):
                        await Resized.at(key).old()
                newer, Cart = version(4, "old", "new")
                async with newer.connect(client):
                    assert await Cart.at("a").old() == "done"
                    with pytest.raises(Unsupported, match=r"Cart 'a': this worker has no Cart\.new\(\), only old"):
                        await Cart.at("a").new()

    asyncio.run(main())


def test_peers_with_another_protocol_are_refused() -> None:
    async def scenario() -> None:
        (worker,) = app.running.watcher.table.workers.values()
        host, _, port = worker.address.rpartition(":")
        for greeting in (b"GET / HTTP/1.1\r\n\r\n", b"\x02\x00\x00\x00\x93\x01", b"\xff" * 64):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(greeting)
            challenge = await reader.readexactly(4)
            assert int.from_bytes(challenge, "little") < 64
            with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
                await reader.readexactly(1000)
            writer.close()
        assert await Victim.at("a").ping() == "pong"

    play(app, scenario)


def test_worker_that_does_not_answer_is_unreachable() -> None:
    async def scenario() -> None:
        async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            writer.close()

        server = await asyncio.start_server(refuse, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        client = app.running.client
        (row,) = await client.range(prefix="live/workers/")
        await client.put(row.key, re.sub(rb'"127\.0\.0\.1:\d+"', b'"127.0.0.1:%d"' % port, row.value))
        workers = app.running.watcher.table.workers
        while not any(worker.address.endswith(f":{port}") for worker in workers.values()):
            assert await app.running.watcher.change(30)
        with pytest.raises(Unreachable, match=r"Victim 'a': cannot reach the worker .* at 127\.0\.0\.1:\d+"):
            await Victim.at("a", timeout=0.5).ping()
        server.close()

    play(app, scenario)


def test_declarations_are_checked() -> None:
    app = q.App("declared")
    with pytest.raises(ConfigError, match="invalid app name 'a b'"):
        q.App("a b")
    with pytest.raises(ConfigError, match="does not declare its key type"):

        @app.sharded()
        class NoKey(q.Component): ...  # type: ignore[type-arg]

    with pytest.raises(ConfigError, match=r"derive it from Component\[None\]"):

        @app.singleton
        class Keyed(q.Component[str]): ...

    with pytest.raises(ConfigError, match="is not a component"):
        app.sharded()(int)  # type: ignore[type-var]
    with pytest.raises(ConfigError, match="invalid slots=0"):
        app.sharded(slots=0)
    with pytest.raises(ConfigError, match="does not yield"):

        @q.stream  # type: ignore[arg-type]
        async def plain() -> int:
            return 1

    with pytest.raises(ConfigError, match="decorate it with @stream"):

        @q.call
        async def yielding() -> Any:
            yield 1

    @app.sharded(state="own")
    class Kept(q.Component[str]):
        @q.call(idempotent=True)
        async def add(self) -> None: ...

    with pytest.raises(ConfigError, match="idempotent, but Kept has state='own'"):
        app.definitions["Kept"].offer()
    with pytest.raises(ConfigError, match="invalid topic 'a\\*b'"):

        @app.on("a*b")
        async def listen(value: int) -> None: ...

    with pytest.raises(ConfigError, match="invalid labels 'gpu': expected a list"):
        app.run("quorate://127.0.0.1", labels="gpu")


def test_decorators_work_with_and_without_parentheses() -> None:
    app = q.App("forms")

    class Keyed(q.Component[str]): ...

    class Single(q.Component[None]): ...

    forms = {
        "sharded": (app.sharded, app.sharded(), Keyed),
        "singleton": (app.singleton, app.singleton(), Single),
        "daemon per node": (app.daemon, app.daemon(), Single),
    }
    for number, (kind, (bare, called, base)) in enumerate(forms.items()):
        for decorate in (bare, called):
            component = type(f"C{number}{len(app.definitions)}", (base,), {})
            assert decorate(component) is component
            assert app.definitions[component.__name__].declaration.kind == kind


def test_hooks_and_init_are_checked_when_they_are_declared() -> None:
    app = q.App("hooks")
    with pytest.raises(ConfigError, match=r"Plain\.on_activate is awaited: write `async def on_activate`"):

        @app.sharded
        class Plain(q.Component[str]):
            def on_activate(self) -> None: ...  # type: ignore[override]

    with pytest.raises(
        ConfigError, match=r"Injected\.__init__ takes 'pool'.*annotate .*app\.run\(provide=\[\.\.\.\]\)"
    ):

        @app.sharded
        class Injected(q.Component[str]):
            def __init__(self, pool: object) -> None: ...


def test_singleton_has_no_key() -> None:
    app = q.App("keys")

    @app.singleton
    class Billing(q.Component[None]): ...

    async def scenario() -> None:
        with pytest.raises(InvalidArgument, match=r"Billing has one activation and no key: write Billing\.at\(\)"):
            Billing.at("anna")  # type: ignore[arg-type]

    play(app, scenario)


@pytest.mark.parametrize("options", [{"zone": ""}, {"weight": 0}, {"weight": float("nan")}, {"name": "x" * 256}])
def test_worker_that_others_could_not_plan_with_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        q.App("shop").run(**options)


def test_import_without_the_extra_says_what_to_install() -> None:
    program = "import sys; sys.modules['msgspec'] = None; import quorate.app"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "quorate.app needs msgspec: pip install msgspec cronsim" in result.stderr


def test_invalid_rows_do_not_stop_a_process_from_following_claims() -> None:
    async def scenario() -> None:
        client, watcher = app.running.client, app.running.watcher
        await client.put("live/claims/Victim/first", b"by hand")
        await client.delete("live/claims/Victim/first")
        await client.put("live/cordons/host", b"1")
        while "host" not in watcher.table.cordons:
            assert await watcher.change(10.0)

    play(app, scenario)
