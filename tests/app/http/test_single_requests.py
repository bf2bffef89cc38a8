"""``q.request`` exposes single requests of a workflow, and is the only way to expose a resume or a list."""

import contextlib

import pytest
from fastapi import FastAPI
from openapi_spec_validator import OpenAPIV31SpecValidator

import quorate.app as q
from app.support.apps import http_app
from app.support.event_loop import in_event_loop
from app.support.web import problem, serve
from quorate import ConfigError
from quorate.app.http import router
from quorate.testing import run_app

app = q.App("press")
desks = app.limit("desks", concurrency=100)
attempts = []


@app.workflow(slots=2)
class Review(q.Workflow[str, bool]):
    approved = q.Signal(bool)

    async def run(self, text: str) -> bool:
        if text == "compensated":
            self.on_failure(self.undo)
        if text != "fine":
            await self.check()
        return await self.approved.wait()

    @q.step(retry=q.Retry(attempts=1))
    async def check(self) -> None:
        attempts.append(self.id)
        if attempts.count(self.id) < 3:
            raise OSError("secret")

    @q.step
    async def undo(self) -> None: ...


@app.workflow(slots=2, limit=desks)
class Indexed(q.Workflow[str, bool]):
    approved = q.Signal(bool)

    async def run(self, text: str) -> bool:
        return await self.approved.wait()


@app.singleton
class Editor(q.Component[None]):
    @q.read
    async def status(self) -> None: ...


async def authorize(request, call):
    return q.Allow("anna", group=request.headers.get("group"))


def create_api(*expose):
    api = FastAPI()
    api.include_router(router(app, expose=expose, authorize=authorize, timeout=60))
    return api


@contextlib.asynccontextmanager
async def press(*expose):
    attempts.clear()
    async with run_app(app) as rig, serve(create_api(*expose), "") as web:
        yield rig, web


def routes(*expose):
    document = create_api(*expose).openapi()
    OpenAPIV31SpecValidator(document).validate()
    return {f"{verb} {path}" for path, verbs in document["paths"].items() for verb in verbs}


def test_each_request_is_one_route_and_the_workflow_has_neither_resume_nor_list():
    expected = {
        "start": "put /Review/{id}", "status": "get /Review/{id}", "result": "get /Review/{id}/result",
        "cancel": "post /Review/{id}/cancel", "resume": "post /Review/{id}/resume", "list": "get /Review",
    }  # fmt: skip
    for name, route in expected.items():
        assert routes(q.request(Review, name)) == {route}
    assert routes(Review, q.request(Review, "status")) == {*expected.values()} - {expected["resume"], expected["list"]}


def test_request_of_something_else_is_refused():
    with pytest.raises(ConfigError, match="expected one of start, status"):
        q.request(Review, "terminate")
    for other in Editor, Editor.status, Review.approved, http_app.Checkout, "Review", None:
        with pytest.raises(ConfigError, match="expected a workflow of the app press"):
            create_api(q.request(other, "status"))


@in_event_loop
async def test_run_can_be_read_and_signaled_without_being_startable():
    async with press(q.request(Review, "status"), Review.approved) as (_, web):
        assert (await web.put("/Review/r", json="fine")).status_code == 405
        assert problem(await web.get("/Review/r")) == (404, "NoSuchRun")
        await Review.at("r").start("fine")
        assert (await web.get("/Review/r")).json()["status"] == "running"
        assert (await web.post("/Review/r/cancel", json={})).status_code == 404
        assert (await web.post("/Review/r/signals/approved", json=True)).status_code == 202
        assert await Review.at("r").result(timeout=30)


@in_event_loop
async def test_resume_gives_fresh_attempts_once_for_each_idempotency_key():
    async with press(q.request(Review, "resume")) as (rig, web):
        assert problem(await web.post("/Review/r/resume", json={})) == (404, "NoSuchRun")
        await Review.at("r").start("flaky")
        for key, count in ("first", 2), ("first", 2), ("second", 3):
            await rig.settle()
            assert (await web.post("/Review/r/resume", json={}, headers={"Idempotency-Key": key})).status_code == 202
            await rig.settle()
            assert len(attempts) == count
        await Review.at("r").signal(Review.approved, True)
        assert await Review.at("r").result(timeout=30)
        assert problem(await web.post("/Review/r/resume", json={})) == (409, "RunEnded")
        await Review.at("c").start("compensated")
        await rig.settle()
        assert problem(await web.post("/Review/c/resume", json={})) == (409, "NotResumable")
        assert problem(await web.post("/Review/c/resume", json={"from_step": 1}))[:2] == (422, "InvalidArgument")


@pytest.mark.parametrize("workflow", [Review, Indexed])
@in_event_loop
async def test_list_has_only_the_runs_of_the_group_page_by_page(workflow):
    async def read(group, **params):
        return await web.get(f"/{workflow.__name__}", params=params, headers={"group": group})

    async def pages(**params):
        page = (await read("acme", **params)).json()
        ids = [run["id"] for run in page["runs"]]
        return [ids, *(await pages(**params | {"cursor": page["cursor"]}) if page["cursor"] else ())]

    async with press(q.request(workflow, "list")) as (rig, web):
        for number in range(3):
            for group in "acme", "acme2", None:
                await workflow.at(f"{group}:{number}").start("fine", group=group)
        await workflow.at("acme:1").signal(workflow.approved, True)
        await rig.settle()
        assert await pages(limit=2) == [["acme:1", "acme:0"], ["acme:2"]]
        assert await pages(limit=1, status="running", reverse=True) == [["acme:2"], ["acme:0"], []]
        page = (await read("acme", limit=1)).json()
        assert not {"reason", "line"} & page["runs"][0].keys()
        borrowed = await read("acme2", cursor=page["cursor"])
        assert '"acme:' not in borrowed.text
        for name, value in ("limit", 0), ("limit", 201), ("status", "lost"), ("cursor", "nonsense"), ("cursor", ""):
            assert problem(await read("acme", **{name: value})) == (422, "InvalidArgument", name)


@in_event_loop
async def test_list_without_a_valid_group_is_refused(caplog):
    async with press(q.request(Review, "list")) as (_, web):
        await Review.at("r").start("fine")
        assert problem(await web.get("/Review")) == (403, "Forbidden")
        assert problem(await web.get("/Review", headers={"group": ""})) == (500, "Failed")
    assert "q.Allow(principal, group=...)" in caplog.text
