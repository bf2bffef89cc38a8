"""A link on another site cannot make a read or a stream change anything."""

import contextlib
from collections.abc import AsyncIterator

import pytest
from fastapi import FastAPI
from fastapi.responses import HTMLResponse

import quorate.app as q
from app.support.apps.http_app import allow_all
from app.support.event_loop import in_event_loop
from app.support.web import chromium_page, parse_events, problem, serve
from quorate.app.http import events, router
from quorate.app.model.context import READ_ONLY
from quorate.testing import run_app

LINK = {"Sec-Fetch-Site": "cross-site"}
CHANGES = ["call", "cast", "write", "map", "send", "remind", "start", "broadcast"]
CHANGES += ["nested_read", "nested_stream", "nested_thread"]

app = q.App("bank")


@app.workflow(slots=1)
class Payout(q.Workflow[None, None]):
    async def run(self, input: None) -> None:
        await Account.at("a").charge()


@app.sharded(slots=1)
class Account(q.Component[str]):
    async def on_activate(self) -> None:
        await self.state.put(await self.balance())

    @q.call(idempotent=True)
    async def charge(self) -> None:
        await self.state.put(await self.balance() + 1)

    @q.cast
    async def touch(self) -> None: ...

    @q.read
    async def balance(self) -> int:
        return await self.state.get(int, default=0)


@app.sharded(slots=1)
class Teller(q.Component[str]):
    async def on_activate(self) -> None:
        await self.state.put(0)

    async def on_reminder(self, name: str) -> None: ...

    @q.stream
    async def serve(self, action: str) -> AsyncIterator[int]:
        yield await self._do(action)

    @q.read
    async def look(self, action: str) -> int:
        return await self._do(action)

    @q.read
    def charge_in_thread(self) -> None:
        q.wait(Account.at("a").charge())

    async def _do(self, action):
        account = Account.at("a")
        match action:
            case "call":
                await account.charge()
            case "cast":
                await account.touch()
            case "write":
                await self.state.put(1)
            case "map":
                await self.state.map("notes", int).put("a", 1)
            case "send":
                await self.send(account.charge)
            case "remind":
                await self.remind("later", after=60)
            case "start":
                await Payout.at("p").start(None)
            case "broadcast":
                await app.broadcast("news", 1)
            case "nested_read":
                await Teller.at("other").look("call")
            case "nested_stream":
                await anext(Teller.at("other").serve("call"))
            case "nested_thread":
                await Teller.at("other").charge_in_thread()
            case "nested_look":
                await Payout.at("p").status()
                await Payout.at("p").result(timeout=30)
                return await anext(Teller.at("other").serve("nothing"))
        return await account.balance()


@contextlib.asynccontextmanager
async def bank():
    api = FastAPI()
    api.include_router(router(app, expose=[Teller.serve, Teller.look], authorize=allow_all, timeout=60))

    @api.get("/link")
    async def link(to: str) -> HTMLResponse:
        return HTMLResponse(f'<a href="{to}">Win a prize</a>')

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(events, "FIRST_EVENT_SECONDS", 60)
        async with run_app(app) as rig, serve(api, "") as web:
            yield rig, web


@in_event_loop
async def test_link_to_a_read_cannot_call():
    async with bank() as (_, web):
        assert problem(await web.get("/Teller/t/look?action=call", headers=LINK)) == (403, "Forbidden")
        assert (await web.get("/Teller/t/look?action=nothing", headers=LINK)).json() == 0


@in_event_loop
async def test_stream_of_a_link_cannot_change_anything_but_that_of_the_site_itself_can():
    async with bank() as (rig, web):
        for action in CHANGES:
            response = await web.get(f"/Teller/t/serve?action={action}", headers=LINK)
            assert problem(response) == (403, "Forbidden"), action
        await rig.settle()
        assert await Account.at("a").balance() == 0
        for action in CHANGES:
            assert (await web.get(f"/Teller/t/serve?action={action}")).status_code == 200, action


@in_event_loop
async def test_link_can_read_and_activate():
    async with bank() as (_, web):
        await Payout.at("p").start(None)
        response = await web.get("/Teller/t/serve?action=nested_look", headers=LINK)
        assert parse_events(response.text) == [(None, None, 1), ("end", None, None)]


@in_event_loop
async def test_post_and_requests_with_an_origin_or_from_the_same_site_may_change():
    async with bank() as (_, web):
        for headers in LINK | {"Origin": "https://app.example"}, {"Sec-Fetch-Site": "same-site"}:
            await web.get("/Teller/t/serve?action=call", headers=headers)
        await web.post("/Teller/t/serve", json={"action": "call"}, headers=LINK)
        assert await Account.at("a").balance() == 3


@in_event_loop
async def test_run_works_although_an_older_worker_has_passed_the_header_on():
    async with bank():
        with q.headers(**{READ_ONLY: "1"}):
            await Payout.at("p").start(None)
        await Payout.at("p").result(timeout=30)
        assert await Account.at("a").balance() == 1


@pytest.mark.slow
@in_event_loop
async def test_click_on_another_site_does_not_charge():
    async with bank() as (_, web), chromium_page() as page:
        url = str(web.base_url.join("/Teller/t/serve?action=call"))
        await page.goto(str(web.base_url.copy_with(host="localhost", path="/link", params={"to": url})))
        async with page.expect_response(url) as clicked:
            await page.click("a", no_wait_after=True)
        assert (await clicked.value).status == 403
        assert await Account.at("a").balance() == 0
