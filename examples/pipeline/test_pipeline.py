"""Run these tests with `python -m pytest` in this directory."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import httpx
import pytest
from pipeline import Document, Import, Rejected, app, imports, model
from provider import Provider
from web import api

import quorate.app as q
from quorate.testing import AppRig, explore, run_app

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"])]


@dataclass
class Service:
    rig: AppRig
    http: httpx.AsyncClient
    provider: Provider

    async def upload(self, id: str, *chunks: str, is_urgent: bool = False) -> q.WorkflowHandle[Document, str]:
        headers = {"X-Urgent": "true"} if is_urgent else {}
        (await self.http.put(f"/Import/{id}", json={"chunks": chunks}, headers=headers)).raise_for_status()
        await self.rig.settle()
        return Import.at(id)


def connect(server: object) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(server), base_url="http://mock.invalid")  # type: ignore[arg-type]


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    mock = Provider(seconds=0, busy_every=70, now=lambda: q.now().timestamp())
    async with (
        connect(mock.api) as provider,
        connect(api) as http,
        run_app(app, provide={"provider": provider}, workers=2) as rig,
    ):
        yield Service(rig, http, mock)


async def test_import_is_summarized_and_returns_its_permits_after_any_fault() -> None:
    @asynccontextmanager
    async def resources() -> AsyncIterator[dict[str, object]]:
        async with connect(Provider(seconds=0, now=lambda: q.now().timestamp()).api) as provider:
            yield {"provider": provider}

    async def scenario(rig: AppRig) -> object:
        run = Import.at("acme:1")
        await run.start(Document(chunks=["a harbor", "an icebreaker"]))
        await run.signal(Import.approved, True)
        await rig.clock.advance(10)
        assert (await model.status()).running_steps == (await imports.status()).admitted_runs == 0
        tokens: list[str] = []
        async for _, token in run.events(Import.tokens):
            tokens = [] if isinstance(token, q.Retried) else [*tokens, token]
        assert await run.result() == " ".join(tokens)
        return tokens

    await explore(app, scenario, provide=resources)


async def test_summary_is_streamed_and_waits_for_its_approval(service: Service) -> None:
    run = await service.upload("acme:1", "a harbor", "an icebreaker")
    (await service.http.post("/Import/acme:1/signals/approved", json=True)).raise_for_status()
    assert await run.result(timeout=30) == "About: harbor icebreaker"
    assert [token async for _, token in run.events(Import.tokens)] == ["About:", "harbor", "icebreaker"]
    assert "id: 4\n" in (await service.http.get("/Import/acme:1/outputs/progress")).text


async def test_provider_gets_no_more_than_it_allows_and_a_small_tenant_does_not_wait(service: Service) -> None:
    await service.upload("big:1", *["big"] * 160)
    assert len(service.provider.log) == 50
    await service.upload("small:1", "small")
    await service.rig.clock.advance(10)
    assert service.provider.log.index("small") < 75
    assert (service.provider.log.count("big"), service.provider.excess) == (160, 0)
    assert service.provider.requests > len(service.provider.log)  # it has answered 429 in between


async def test_urgent_import_goes_first(service: Service) -> None:
    for number in range(3):
        await service.upload(f"acme:{number}", "early")
    await service.upload("acme:usual", "usual")
    await service.upload("acme:urgent", "urgent", is_urgent=True)
    assert (await imports.status()).queued_runs == 2
    await Import.at("acme:0").signal(Import.approved, False)
    with pytest.raises(Rejected):
        await Import.at("acme:0").result(timeout=30)
    await service.rig.settle()
    assert [run.id async for run in app.runs(Import, group="acme", status="queued")] == ["acme:usual"]


async def test_failed_import_is_resumed_after_a_fix_without_repeating_its_work(service: Service) -> None:
    run = await service.upload("acme:1", *["tea"] * 25, "café")
    with pytest.raises(q.StepFailed, match="does not include French"):
        await run.result(timeout=30)
    await service.provider.fix()
    (await service.http.post("/Import/acme:1/resume", json={})).raise_for_status()
    await run.signal(Import.approved, True)
    await service.rig.clock.advance(10)
    assert await run.result(timeout=30) == "About: tea café"
    assert service.provider.log.count("tea") <= 25 + 19  # only attempts that the failure has interrupted
    assert (await model.status()).running_steps == 0
