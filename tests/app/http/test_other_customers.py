"""What a client learns about its own run names nobody else."""

from fastapi import FastAPI

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.support.web import serve
from quorate.app.http import router
from quorate.testing import run_app

app = q.App("market")


@app.workflow(slots=1)
class Delivery(q.Workflow[None, None]):
    arrived = q.Signal(bool)

    async def run(self, input: None) -> None:
        await self.arrived.wait()


@app.workflow(slots=1)
class Purchase(q.Workflow[None, None]):
    async def run(self, input: None) -> None:
        await Delivery.at("seller ben@example.com").execute(None)


@in_event_loop
async def test_status_and_list_name_no_key():
    api, expose = FastAPI(), [Purchase, q.request(Purchase, "list")]
    api.include_router(router(app, expose=expose, authorize=lambda *_: q.Allow("anna", group="anna"), timeout=60))
    async with run_app(app), serve(api, "") as web:
        await web.put("/Purchase/anna", content="null", headers={"Content-Type": "application/json"})

        async def names_seller():
            return "ben@" in str((await Purchase.at("anna").status()).waits)

        await until(names_seller)
        status, result, page = [await web.get(f"/Purchase{path}") for path in ("/anna", "/anna/result", "")]
        assert status.json()["waits"] == result.json()["waits"] == ["Delivery.result"]
        assert ("anna" in page.text, "ben@" in page.text) == (True, False)
