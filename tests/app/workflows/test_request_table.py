"""The manual says what ``result`` and ``erase`` do in each status. ``test_machine_table.py`` checks the other rows."""

from typing import get_args

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from app.support.request_table import read_request_table
from quorate.app.admin.connection import open_admin
from quorate.app.admin.requests import Erase
from quorate.app.admin.state import find_address
from quorate.app.core.records.runs import Status
from quorate.errors import NoSuchRun, Rejected, RequestTimeout, RunCanceled
from quorate.testing import run_app

app = q.App("requests")


@app.error
class Declined(Exception):
    pass


@app.workflow(slots=1)
class Flow(q.Workflow[None, str]):
    """The id of each run is the status that it reaches."""

    async def run(self, input: None) -> str:
        if self.id == "failed":
            raise Declined
        if self.id != "completed":
            assert self.id != "stuck"
            await self.sleep(3600)
        return "done"


async def status_of(id):
    try:
        return (await Flow.at(id, timeout=PATIENCE).status()).status
    except NoSuchRun:
        return "none"


async def observe_result(id):
    timeout = 0 if id in ("queued", "running", "stuck") else PATIENCE
    try:
        assert await Flow.at(id, timeout=PATIENCE).result(timeout=timeout) == "done"
    except RequestTimeout:
        return "waits"
    except NoSuchRun:
        return "NoSuchRun"
    except Declined:
        return "raises the error"
    except RunCanceled:
        return "raises RunCanceled"
    return "returns the result"


async def observe_erase(admin, id):
    try:
        await admin.change(Erase(await find_address(admin, "Flow", id.encode())))
    except Rejected:
        assert await status_of(id) == id
        return "Rejected"
    assert await status_of(id) == "none"
    return "nothing" if id == "none" else "erased"


@in_event_loop
async def test_manual_says_what_result_and_erase_do_in_each_status():
    observed = {}
    async with run_app(app) as rig, open_admin(rig.client, app.name) as admin:
        for status in get_args(Status):
            await Flow.at(status, timeout=PATIENCE).start(None, after=60 if status == "queued" else None)
        await Flow.at("canceled", timeout=PATIENCE).cancel()
        await rig.settle()
        for status in ("none", *get_args(Status)):
            assert await status_of(status) == status
            observed[status, "result"] = await observe_result(status)
            observed[status, "erase"] = await observe_erase(admin, status)
    assert {cell: text for cell, text in read_request_table().items() if cell[1] in ("result", "erase")} == observed
