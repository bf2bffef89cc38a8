"""The messages between a run and its limit have no receipts, so a copy may take effect at any later time."""

import copy
import random

import pytest

from app.support.apps.limited_app import limited, results, wait_for_go
from app.support.fault_rig import PATIENCE
from app.support.stored_rows import kinds
from quorate.app.workflows.operations import answers

pytestmark = pytest.mark.portable


def record_copies(world):
    caller, copies = world.rig.running.caller, []
    send_once = caller.send_once

    async def send(owner, calls):
        assert len(calls) == 1, "nothing else would keep them in order"
        copies.append((owner, copy.deepcopy(calls[0])))
        return await send_once(owner, calls)

    async def send_again(owner, call):
        assert [bytes(answer) for answer in await send_once(owner, [copy.deepcopy(call)])] == [b"\xc2"]

    caller.send_once = send
    return copies, send_again


@limited(None, {"concurrency": 1}, workers=1)
async def test_late_copy_of_a_request_for_a_permit_blocks_nobody(world):
    copies, send_again = record_copies(world)
    await results([await world.start(world.Job, "first")])
    await world.expect(world.jobs, admitted_runs=0)
    holder = await world.start(world.Job, "holder", script=wait_for_go)
    await world.expect(world.jobs, admitted_runs=1)
    assert copies[0][1].method.endswith("enqueue")
    await send_again(*copies[0])
    last = await world.start(world.Job, "last")
    await world.expect(world.jobs, admitted_runs=1, queued_runs=2)
    await holder.signal(world.Job.go, None)
    await results([holder, last])
    await world.expect(world.jobs, admitted_runs=0, queued_runs=0)
    assert world.log == ["first", "last"]


@pytest.mark.parametrize("is_erased", [False, True])
@limited(None, {"concurrency": 2, "per_group": 1}, workers=1)
async def test_copies_in_any_order_start_nothing_and_leave_nothing(world, is_erased):
    copies, send_again = record_copies(world)
    ids = [f"{group}{number}" for group in "abc" for number in range(3)]
    await results([await world.start(world.Job, id, group=id[0]) for id in ids])
    await world.rig.clock.advance(8 * 86_400 * is_erased)
    for one in random.Random(1).sample(copies, len(copies)):
        await send_again(*one)
    await world.expect(world.jobs, admitted_runs=0, queued_runs=0)
    assert sorted(world.log) == ids
    await world.rig.clock.advance(10 * 86_400)
    assert await kinds(world.rig.running) <= {"head"}


@limited(None, {"concurrency": 1}, workers=1)
async def test_copy_frees_no_permit_of_a_run_that_holds_it(world):
    copies, send_again = record_copies(world)
    holder = await world.start(world.Job, "holder", script=wait_for_go)
    await world.rig.settle()
    await world.start(world.Job, "queued")
    await world.rig.settle()
    for one in copies.copy():
        await send_again(*one)
    await world.rig.settle()
    await world.expect(world.jobs, admitted_runs=1, queued_runs=1)
    assert (await holder.status()).status == "running"


@limited(None, {"concurrency": 1}, workers=1)
async def test_execute_behind_a_free_limit_takes_one_request_and_reads_no_entry(world, monkeypatch):
    monkeypatch.setattr(answers, "HOLD_SECONDS", PATIENCE)
    await results([await world.start(world.Job, "first")])
    await world.rig.settle()
    worker = world.rig.running
    for read in "get", "scan":
        monkeypatch.setattr(worker.store, read, lambda *row: pytest.fail(f"it has read {row}"))
    outcomes = worker.host.environment.problems.outcomes["Job"]
    before = outcomes.total
    assert await world.Job.at("second", timeout=PATIENCE).execute("second") == "second"
    monkeypatch.undo()
    assert outcomes.total - before == 2  # the other one is its admission
    await world.expect(world.jobs, admitted_runs=0)
    assert "received" not in await kinds(worker)
