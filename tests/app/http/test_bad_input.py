"""Bad requests are refused quickly, within a bound on memory, and run nothing."""

import asyncio
import contextlib
import itertools
import json
import threading
import tracemalloc
import types

from app.support.apps.http_app import allow_all, ran
from app.support.event_loop import in_event_loop
from app.support.web import problem, send_raw, shop, status_of
from quorate.app.http import parsing

JSON = {"Content-Type": "application/json"}
LAMP = '{"item": {"sku": "lamp"}}'


@contextlib.asynccontextmanager
async def refusing_shop():
    """Yield a client whose requests must not even reach ``authorize``."""
    calls = []

    async def authorize(request, call):
        calls.append(call)
        return await allow_all(request, call)

    async with shop(authorize=authorize) as web:
        yield web
    assert (calls, ran) == ([], [])


@in_event_loop
async def test_what_is_not_exposed_does_not_exist():
    async with refusing_shop() as web:
        for name in "hidden", "_private", "_wait", "on_reminder", "at", "__init__":
            assert (await web.post(f"/Cart/a/{name}", json={})).status_code == 404
        for name in "signals/approved", "terminate", "resume", "entries", "follow", "signal", "start", "charge":
            assert (await web.post(f"/Checkout/a/{name}", json={})).status_code == 404
        assert (await web.get("/Import/a/outputs/audit")).status_code == 404


@in_event_loop
async def test_key_with_two_meanings_is_refused():
    async with refusing_shop() as web:
        for path in (
            "Checkout/a%2Fresult", "Checkout/a%2fresult", "Cart/a%2Fshow", "Cart/../show", "Cart/%2E%2E/show",
            "Cart/./show", "Cart/%FF/show", "Cart/-/show", "Cart/a/show?key=b", "Cart/a/show?key=a",
            "Cart/-/show?key=a&key=b", "Cart/-/show?key=a&k%65y=a", "Cart/-/show?key=%FF",
            "Cart/a/search?text=a&text=b", "Checkout/a/result?wait=1&wait=2",
        ):  # fmt: skip
            assert await status_of(web, f"GET /shop/{path}") == 422, path
        for path in "Cart/a%2Fb/show", "Cart//show", "Cart/a/../b/show":
            assert await status_of(web, f"GET /shop/{path}") == 404, path
        headers = [*JSON.items(), ("Idempotency-Key", "a"), ("Idempotency-Key", "b")]
        assert (await web.post("/Cart/a/add", content=LAMP, headers=headers)).status_code == 422


@in_event_loop
async def test_form_of_another_site_is_refused():
    async with refusing_shop() as web:
        forms = "application/x-www-form-urlencoded", "multipart/form-data", "text/plain", "text/plain;application/json"
        for headers in {}, *({"Content-Type": form} for form in forms):
            for verb, path in ("POST", "/Cart/a/add"), ("POST", "/Checkout/a/cancel"), ("PUT", "/Checkout/a"):
                for body in "", LAMP:
                    assert problem(await web.request(verb, path, content=body, headers=headers)) == (415, "NotJson")


@in_event_loop
async def test_invalid_arguments_are_refused_with_their_field():
    deep = 60_000 * "[" + 60_000 * "]"
    cases = [
        ("add", "{}", "item"),
        ("add", '{"item": {}}', "item.sku"),
        ("add", '{"item": {"sku": "a", "count": "2"}}', "item.count"),
        ("add", '{"item": {"sku": "a", "cuont": 2}}', "item.cuont"),
        ("add", '{"item": {"sku": "a"}, "self": 1}', "self"),
        ("add", '{"item": {"sku": "a"}, "\\ud800": 1}', "\\ud800"),
        ("add", '{"item": {"sku": "\\ud800"}}', "item.sku"),
        ("add", '{"item": {"sku": "a"}, "times": 18446744073709551616}', "times"),
        ("register", '{"customer": {"name": ""}}', "customer.name"),
        ("register", '{"customer": {"name": "a", "rating": "NaN"}}', "customer"),
        ("register", '{"customer": {"name": "a"}, "payment": {"kind": "cash", "tip": NaN}}', "payment"),
        *(("add", body, "") for body in ("[]", "null", "{", LAMP + LAMP, b"\xff", LAMP.encode("utf-16"))),
        ("add", '{"item": {"sku": "a"}, "item": {"sku": "b"}}', ""),
        ("add", '{"item": {"sku": "a", "\\u0073ku": "b"}}', ""),
        *(("weigh", f'{{"grams": {text}}}', "grams") for text in ("NaN", "-Infinity", "1e999", '{"$float": "nan"}')),
        *(("weigh", f'{{"price": {text}}}', "price") for text in ('"NaN"', '"1e999999999"', "1e999999999")),
        ("weigh", '{"anything": [{"a": NaN}]}', "anything"),
        ("weigh", f'{{"grams": {500_000 * "9"}}}', ""),
        ("weigh", '{"anything": {"\\u0024msgpack": "kZGRAA=="}}', ""),
        ("weigh", f'{{"anything": {deep}}}', ""),
        ("weigh", f'{{"anything": ["\\\\", "\\"{100 * "]"}", {65 * "["}{65 * "]"}]}}', ""),
    ]
    async with refusing_shop() as web:
        for name, body, field in cases:
            response = await web.post(f"/Cart/a/{name}", content=body, headers=JSON)
            assert problem(response) == (422, "InvalidArgument", field), body[:100]
            assert len(response.content) < 2000
        for wait in "-1", "nan", "1e9", "301", "", "١":
            response = await web.get("/Checkout/a/result", params={"wait": wait})
            assert problem(response) == (422, "InvalidArgument", "wait")
        for number in "-1", "1.0", "0x1", "1, 2", "", "9" * 5000:
            response = await web.get("/Import/a/outputs/progress", headers={"Last-Event-ID": number})
            assert problem(response) == (422, "InvalidArgument", "Last-Event-ID")
        response = await web.get("/Cart/a/search", params={"text": "", "colors": 1000 * "["})
        assert problem(response) == (422, "InvalidArgument", "colors")


@in_event_loop
async def test_brackets_in_text_and_wide_values_are_not_depth():
    async with shop() as web:
        body = json.dumps({"anything": [1000 * "[", '\\"' + 1000 * "{", 1000 * [[]]]})
        assert (await web.post("/Cart/a/weigh", content=body, headers=JSON)).status_code == 200


@in_event_loop
async def test_body_with_too_many_values_or_levels_is_not_parsed():
    async with refusing_shop() as web:
        for value in 100_000 * "[" + 100_000 * "]", json.dumps(100_000 * [0]):
            response = await web.post("/Cart/a/weigh", content=f'{{"anything": {value}}}', headers=JSON)
            assert problem(response) == (413, "TooLarge")


@in_event_loop
async def test_large_bodies_wait_within_a_bound_and_hold_up_no_small_one(monkeypatch):
    monkeypatch.setattr(parsing, "WAITING_BODIES_MAX", 2)
    may_read, parse = threading.Event(), parsing.parse_json
    monkeypatch.setattr(parsing, "parse_json", lambda text: (len(text) < 100 or may_read.wait(40)) and parse(text))
    async with shop() as web:
        large = [asyncio.create_task(web.post("/Cart/a/weigh", json={"anything": 5000 * "a"})) for _ in range(3)]
        [refused], _ = await asyncio.wait(large, return_when=asyncio.FIRST_COMPLETED)
        assert problem(refused.result()) == (429, "Overloaded")
        assert (await web.post("/Cart/a/weigh", json={})).status_code == 200
        may_read.set()
        assert sorted(response.status_code for response in await asyncio.gather(*large)) == [200, 200, 429]


@in_event_loop
async def test_large_body_that_has_waited_for_the_timeout_is_not_read(monkeypatch):
    monkeypatch.setattr(parsing, "time", types.SimpleNamespace(monotonic=itertools.count(step=61).__next__))
    async with refusing_shop() as web:
        assert problem(await web.post("/Cart/a/weigh", json={"anything": 5000 * "a"})) == (429, "Overloaded")


@in_event_loop
async def test_body_of_a_gigabyte_is_refused_before_it_has_arrived():
    head = "POST /shop/Cart/a/add", "Content-Type: application/json"
    async with refusing_shop() as web:
        assert await status_of(web, *head, f"Content-Length: {10**9}") == 413
        tracemalloc.start()
        try:
            reader, writer = await send_raw(web, *head, "Transfer-Encoding: chunked", body=b"%x\r\n" % 10**9)
            answer, sent = asyncio.create_task(reader.readline()), 0
            with contextlib.closing(writer):
                while not answer.done():
                    writer.write(65536 * b" ")
                    sent += 65536
                    await writer.drain()
                    await asyncio.sleep(0)
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert answer.result().split()[1] == b"413"
        assert sent < 50_000_000
        assert peak < 10_000_000
