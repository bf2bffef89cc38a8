"""Calls, reads, casts and workflows through the router, on a real server."""

import asyncio
import logging
import subprocess
import sys
from urllib.parse import quote
from uuid import uuid4

import pytest
from fastapi import Depends, FastAPI, HTTPException, Response
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
from opentelemetry.sdk.trace import TracerProvider

import quorate.aio
import quorate.app as q
from app.support.apps.http_app import Cart, Checkout, Item, Unpaid, allow_all, app, create_api, gates, ran
from app.support.event_loop import in_event_loop
from app.support.web import eventually, problem, send_raw, serve, shop
from quorate import ConfigError, Overloaded, RequestTimeout
from quorate.app.http import router
from quorate.app.http.problems import problem_of
from quorate.testing import run_app

LAMP = {"item": {"sku": "lamp", "count": 2}}
JSON = {"Content-Type": "application/json"}
EVERYTHING = {
    "color": "red", "day": "2026-03-01", "at": "2026-03-01T12:00:00Z", "price": "12.50", "id": str(uuid4()),
    "photo": "/w==", "votes": {"7": "yes"}, "share": "1/3", "counts": {"a": 2}, "customer": None,
    "tree": {"label": "a", "children": [{"label": "b", "children": []}]},
}  # fmt: skip


@pytest.mark.parametrize("is_remote", [False, True], ids=["worker", "caller"])
@in_event_loop
async def test_calls_reads_and_casts(is_remote):
    async with shop(is_remote=is_remote) as web:
        assert (await web.post("/Cart/anna/add", json=LAMP)).json() == 2
        assert (await web.post("/Cart/anna/add", json={**LAMP, "times": 3})).json() == 8
        assert (await web.get("/Cart/anna/show")).json() == ["anna", 8]
        assert (await web.post("/Cart/anna/show", headers=JSON)).json() == ["anna", 8]
        assert (await web.get("/Till/total")).json() == 7
        cast = await web.post("/Cart/anna/touch", json={})
        assert (cast.status_code, cast.content) == (202, b"")
        await eventually(lambda: "touch" in ran)
        assert (await web.get("/Cart/anna/add")).status_code == 405


@in_event_loop
async def test_values_keep_their_types_and_models_their_secrets():
    async with shop() as web:
        assert (await web.post("/Cart/a/echo", json={"value": EVERYTHING})).json() == EVERYTHING
        customer = {"name": "Zoë", "rating": 1.5, "password": "hunter2", "note": "owes money"}
        shown = {"name": "Zoë", "rating": 1.5, "password": "**********"}
        response = await web.post("/Cart/a/register", json={"customer": customer, "payment": {"kind": "cash"}})
        assert response.json() == shown
        response = await web.post("/Cart/a/echo", json={"value": {**EVERYTHING, "customer": customer}})
        assert response.json()["customer"] == shown


@in_event_loop
async def test_query_has_text_as_it_is_and_other_types_as_json():
    async with shop() as web:
        query = {"text": "10115", "limit": 3, "colors": '["red"]', "token": "for the host"}
        assert (await web.get("/Cart/a/search", params=query)).json() == ["10115", 3, ["red"]]
        assert (await web.get("/Cart/a/search?text=")).json() == ["", None, None]
        assert problem(await web.get("/Cart/a/search")) == (422, "InvalidArgument", "text")
        assert problem(await web.get("/Cart/a/search?text=a&limit=many")) == (422, "InvalidArgument", "limit")
        assert (await web.get("/Cart/a/lookup?key=b")).status_code == 405
        assert (await web.post("/Cart/-/lookup?key=a", json={"key": "b"})).json() == ["a", "b"]


@in_event_loop
async def test_every_key_can_be_reached():
    async with shop() as web:
        for key in "", "-", "..", "a/b", "a\r\nb", "%2F", "Zoë ?#":
            assert (await web.get(f"/Cart/-/show?key={quote(key)}")).json() == [key, 0]
        assert (await web.get("/Cart/Zo%C3%AB%20%252F%0A/show")).json() == ["Zoë %2F\n", 0]
        assert (await web.get("/Table/-17/show")).json() == -17
        assert (await web.get('/Seat/["a",1]/show')).json() == ["a", 1]
        for path in "/Table/017/show", "/Table/true/show", "/Table/1.5/show", f"/Cart/{'a' * 1025}/show":
            assert problem(await web.get(path)) == (422, "InvalidArgument", "key")
        assert problem(await web.get("/Checkout/-?key=")) == (422, "InvalidArgument", "id")


@in_event_loop
async def test_idempotency_key_belongs_to_its_principal():
    async with shop() as web:

        def add(key, user="anna", body=LAMP):
            return web.post("/Cart/shared/add", json=body, headers={"Idempotency-Key": key, "User": user})

        assert [(await add(key)).json() for key in ('a"b', r'"a\"b"', 'a"b')] == [2, 2, 2]
        assert (await add('a"b', "ben")).json() == 4
        assert [(await add(*pair)).json() for pair in (("a b", "c"), ("a", "b c"))] == [6, 8]
        assert await Cart.at("shared", idempotency_key='a"b').add(Item("lamp", 2)) == 10
        assert problem(await add('a"b', body={**LAMP, "times": 2})) == (422, "InvalidArgument")
        for key in "", '""', '"open', "k" * 256:
            assert problem(await add(key)) == (422, "InvalidArgument", "Idempotency-Key")
        response = await web.post("/Cart/a/weigh", json={}, headers={"Idempotency-Key": "1"})
        assert problem(response) == (422, "InvalidArgument", "Idempotency-Key")
        assert ran == 5 * ["add"]


@in_event_loop
async def test_declared_errors_have_their_status_and_attributes_and_others_no_text():
    async with shop(is_remote=True) as web:
        response = await web.post("/Cart/a/add", json={"item": {"sku": "lamp", "count": 0}})
        assert response.json() == {
            "type": "SoldOut", "title": "SoldOut", "status": 409, "detail": "lamp is sold out",
            "attributes": {"item": {"sku": "lamp", "count": 0}},
        }  # fmt: skip
        response = await web.post("/Cart/a/fail", json={"is_declared": True})
        assert problem(response) == (402, "Overdue")
        assert response.json()["detail"] == "pay\r\nSet-Cookie: a=b"
        assert not response.cookies
        response = await web.post("/Cart/a/fail", json={})
        assert response.json() == {"type": "Failed", "title": "The request has failed", "status": 500, "detail": ""}


@in_event_loop
async def test_status_says_whether_the_call_has_happened():
    async with serve(create_api(timeout=0.2)) as web:
        assert problem(await web.get("/Cart/a/show")) == (503, "NotHappened")  # before the app runs
        async with quorate.aio.local() as client, app.connect(client):
            for response in await web.post("/Cart/a/add", json=LAMP), await web.get("/Checkout/a/result"):
                assert problem(response) == (503, "NotHappened")
                assert response.json()["detail"] == "the log of the web server has the cause"
                assert response.headers["Retry-After"] == "1"
    async with shop(timeout=0.2) as web:

        async def has_unknown_outcome():
            return problem(await web.post("/Cart/a/slow_call", json={})) == (504, "Indeterminate")

        await Cart.at("a", timeout=60).show()
        await eventually(has_unknown_outcome)
        await eventually(lambda: "a" in gates)
        gates["a"].set()
    response = problem_of(Overloaded("the queue of w1 is full"), app.extensions).response(app.extensions)
    assert (response.status_code, response.headers["Retry-After"], b"w1" in response.body) == (429, "1", False)


@pytest.mark.parametrize("is_remote", [False, True], ids=["worker", "caller"])
@in_event_loop
async def test_disconnect_ends_a_read_and_a_stream_but_no_call(is_remote, caplog):
    async with shop(is_remote=is_remote) as web:
        for verb, name in ("POST", "slow_call"), ("GET", "slow_read"), ("GET", "quiet"):
            _, writer = await send_raw(web, f"{verb} /shop/Cart/{name}/{name}", "Content-Type: application/json")
            await eventually(lambda name=name: f"{name} started" in ran)
            writer.close()
        await eventually(lambda: {"slow_read ended", "quiet ended"} <= set(ran))
        assert "slow_call ended" not in ran
        gates["slow_call"].set()
        assert (await web.get("/Cart/slow_call/show")).json() == ["slow_call", 1]
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("is_remote", [False, True], ids=["worker", "caller"])
@in_event_loop
async def test_run_is_started_signaled_and_awaited(is_remote):
    async with shop(is_remote=is_remote) as web:
        for response in (
            await web.get("/Checkout/o1"),
            await web.get("/Checkout/o1/result"),
            await web.post("/Checkout/o1/cancel", json={}),
            await web.post("/Checkout/o1/signals/paid", json="p"),
        ):
            assert problem(response) == (404, "NoSuchRun")
        assert [(await web.put("/Checkout/o1", json=LAMP["item"])).status_code for _ in range(2)] == [202, 202]
        assert problem(await web.put("/Checkout/o1", json={"sku": "desk"})) == (409, "AnotherInput")
        assert problem(await web.put("/Checkout/o2", json={"sku": 1})) == (422, "InvalidArgument", "input.sku")
        pending = await web.get("/Checkout/o1/result")
        assert (pending.status_code, pending.json()["status"]) == (202, "running")
        waiting = asyncio.create_task(web.get("/Checkout/o1/result?wait=30"))
        for user, value in ("anna", "p1"), ("anna", "p1"), ("ben", "p2"):
            headers = {"Idempotency-Key": "k", "User": user}
            assert (await web.post("/Checkout/o1/signals/paid", json=value, headers=headers)).status_code == 202
        assert (await waiting).json() == "p1 p2"
        assert (await web.get("/Checkout/o1")).json()["status"] == "completed"
        assert problem(await web.post("/Checkout/o1/signals/paid", json="p3")) == (409, "RunEnded")


@in_event_loop
async def test_run_that_fails_shows_only_declared_errors():
    async with shop() as web:
        for sku, count in ("none", 0), ("broken", 1), ("late", 1), ("lamp", 1), ("buggy", 1):
            await web.put(f"/Checkout/{sku}", json={"sku": sku, "count": count})
        assert (await web.post("/Checkout/lamp/cancel", headers=JSON)).status_code == 202
        results = [await web.get(f"/Checkout/{id}/result?wait=30") for id in ("none", "broken", "late", "lamp")]
        assert [*map(problem, results)] == [(409, "SoldOut"), (500, "Failed"), (409, "WaitTimeout"), (409, "Canceled")]

        async def is_stuck():
            return (await web.get("/Checkout/buggy")).json()["status"] == "stuck"

        await eventually(is_stuck)
        assert "secret" in (await Checkout.at("buggy").status()).reason
        results += [await web.get(f"/Checkout/{path}") for path in ("buggy", "buggy/result", "broken")]
        assert [response.text for response in results if "secret" in response.text or ".py" in response.text] == []


@in_event_loop
async def test_authorize_sees_the_parsed_call_and_chooses_the_headers():
    calls = []

    def authorize(request, call):
        calls.append((call.component, call.key, call.method, dict(call.arguments)))
        return q.Allow("anna", headers={"user": "anna"})

    async with shop(authorize=authorize) as web:
        for _ in range(2):
            await web.post("/Cart/-/add?key=a/b", json=LAMP, headers={"Idempotency-Key": "1"})
        await web.get("/Table/17/show")
        await web.put("/Checkout/o1", json={"sku": "lamp"})
        await web.post("/Checkout/o1/signals/paid", json="p1")
        assert calls == [
            *2 * [("Cart", "a/b", "add", {"item": Item("lamp", 2), "times": 1})],
            ("Table", 17, "show", {}),
            ("Checkout", "o1", "start", {"input": Item("lamp")}),
            ("Checkout", "o1", "signals/paid", {"value": "p1"}),
        ]
        sent = {"User": "ben", "Cookie": "a=b", "traceparent": f"00-{32 * '1'}-{16 * '2'}-01"}
        assert (await web.get("/Cart/a/headers", headers=sent)).json() == {"user": "anna"}
        gates["a"] = asyncio.Event()
        gates["a"].set()
        assert 'data: {"user":"anna"}\n' in (await web.get("/Cart/a/quiet", headers=sent)).text


@in_event_loop
async def test_run_gets_the_group_and_the_priority_of_authorize():
    async with shop(authorize=lambda request, call: q.Allow("anna", group=call.key, priority=2)) as web:
        assert (await web.put("/Checkout/acme", json={"sku": "lamp"})).status_code == 202
        status = (await web.get("/Checkout/acme")).json()
        assert (status["group"], status["priority"]) == ("acme", 2)
        assert status.keys() == {*q.WorkflowStatus.__struct_fields__} - {"reason", "line"}
        assert problem(await web.put("/Checkout/acme", json={"sku": "desk"})) == (409, "AnotherInput")
        assert problem(await web.put("/Checkout/no%0Agroup", json={"sku": "lamp"})) == (500, "Failed")


@in_event_loop
async def test_anything_but_allow_refuses(caplog):
    class NoSession(Exception):
        pass

    async def authorize(request, call):
        if isinstance(answer, Exception):
            raise answer
        return answer(request, call) if callable(answer) else answer

    api = create_api(authorize=authorize)
    api.debug = True
    api.add_exception_handler(NoSession, lambda *_: Response(status_code=418))
    forbidden, failed = (403, "Forbidden"), (500, "Failed")
    async with shop(api) as web:
        for answer, expected in (  # noqa: B007
            (None, forbidden), (False, forbidden), (True, forbidden), ("anna", forbidden), (q.Allow, failed),
            (allow_all, forbidden), (lambda *_: q.Allow(""), failed),
            (lambda *_: q.Allow("a", headers={"a": ["secret"]}), failed), (lambda *_: q.Allow("a", group=1), failed),
            (KeyError("secret"), failed), (Unpaid(), (402, "Unpaid")), (RequestTimeout("secret"), (503, "NotHappened")),
        ):  # fmt: skip
            for response in await web.post("/Cart/a/add", json=LAMP), await web.get("/Cart/a/quiet"):
                assert problem(response) == expected
                assert "secret" not in response.text
        for answer, status in (HTTPException(401), 401), (NoSession(), 418):  # noqa: B007
            assert (await web.post("/Cart/a/add", json=LAMP)).status_code == status
        assert ran == []
    assert "authorize returned a coroutine, which refuses the request: await it" in caplog.text
    assert "KeyError: 'secret'" in caplog.text


@in_event_loop
async def test_dependencies_of_the_host_run_first():
    async def login(token: str = ""):
        if token != "good":
            raise HTTPException(401)

    api = FastAPI(dependencies=[Depends(login)])
    api.include_router(router(app, expose=[Cart.add], authorize=allow_all), prefix="/shop")
    async with shop(api) as web:
        assert (await web.post("/Cart/a/add", content="not JSON")).status_code == 401
        assert (await web.post("/Cart/a/add?token=good", json=LAMP)).json() == 2


@in_event_loop
async def test_trace_of_the_host_reaches_the_component():
    traced, provider, trace_id = q.App("traced"), TracerProvider(shutdown_on_exit=False), 32 * "1"
    traced.enable_tracing(provider)

    @traced.singleton
    class Probe(q.Component[None]):
        @q.read
        async def parent(self) -> str:
            with q.headers() as current:
                return current["traceparent"]

        @q.stream
        async def parents(self):
            yield await self.parent()

    api = FastAPI()
    api.include_router(router(traced, expose=[Probe.parent, Probe.parents], authorize=allow_all))
    FastAPIInstrumentor.instrument_app(api, tracer_provider=provider)
    async with run_app(traced), serve(api, "") as web:
        for name in "parent", "parents":
            response = await web.get(f"/Probe/{name}", headers={"traceparent": f"00-{trace_id}-{16 * '2'}-01"})
            assert f'"00-{trace_id}-' in response.text


def test_only_public_members_of_the_app_can_be_exposed():
    other = q.App("other")

    class Base(q.Component[str]):
        @q.read
        async def show(self) -> int: ...

    first, second = (other.sharded(type(name, (Base,), {})) for name in ("First", "Second"))

    @other.daemon
    class Agent(q.Component[None]):
        @q.read
        async def show(self) -> int: ...

    internal = Checkout.__quorate__.cls.terminate
    for item in Cart, Cart._private, Cart._wait, Cart.on_reminder, Checkout.charge, internal, Base.show, "Cart.add":
        with pytest.raises(ConfigError, match="expected a public method"):
            router(app, expose=[item], authorize=allow_all)
    with pytest.raises(ConfigError, match=r"First and Second share it.*\(First, First.show\)"):
        router(other, expose=[first.show], authorize=allow_all)
    with pytest.raises(ConfigError, match="daemon"):
        router(other, expose=[Agent.show], authorize=allow_all)
    routes = router(other, expose=[(second, second.show)], authorize=allow_all).routes
    assert {route.path for route in routes} == {"/Second/{key}/show"}
    for option in {"authorize": None}, {"expose": Cart.add}, {"max_streams": 0}, {"max_body_bytes": "1"}:
        with pytest.raises(ConfigError, match=f"invalid {next(iter(option))}="):
            router(app, **{"expose": [], "authorize": allow_all, **option})
    with pytest.raises(ConfigError, match="from 400 to 599"):
        other.error(status=200)(type("Fine", (Exception,), {}))


def test_only_the_router_needs_fastapi():
    code = "import sys; sys.modules['fastapi'] = None; import quorate.app as q; q.Allow('a'); import quorate.app.http"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert result.stderr.endswith("quorate.app.http needs FastAPI: pip install fastapi\n")
