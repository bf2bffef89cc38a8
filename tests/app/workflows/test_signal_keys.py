"""The ``idempotency_key`` of a signal belongs to that signal of that run."""

import os

import pytest

from app.support.apps.upgraded_app import Vote, app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate import InvalidArgument
from quorate.app.placement.formats import FormatGuard
from quorate.testing import run_app

pytestmark = pytest.mark.portable


@pytest.mark.parametrize("workers", [None, 1])
@in_event_loop
async def test_two_signals_with_one_key_both_arrive_once(workers):
    async with run_app(app, workers=workers, store=os.environ.get("QUORATE_APP_STORE", "cluster")):
        for id in ("first", "second"):
            run = Vote.at(id, timeout=PATIENCE)
            await run.start(2)
            for _ in range(2):
                await run.signal(Vote.yes, "anna", idempotency_key="a")
                await run.signal(Vote.no, "anna", idempotency_key="a")
            for signal in (Vote.yes, Vote.no):
                with pytest.raises(InvalidArgument, match=r"before with other arguments \(value differs\): use a new"):
                    await run.signal(signal, "eve", idempotency_key="a")
            await run.signal(Vote.yes, "ben", idempotency_key="b")
            assert await run.result(timeout=PATIENCE) == ["ANNA", "BEN", "ANNA"]


@in_event_loop
async def test_key_from_before_finalizing_still_drops_its_repetition(not_finalized):
    async with run_app(app, store=os.environ.get("QUORATE_APP_STORE", "cluster")) as rig:
        run = Vote.at("run", timeout=PATIENCE)
        await run.start(2)
        await run.signal(Vote.yes, "anna", idempotency_key="a")
        with pytest.raises(InvalidArgument, match="only after `quorate app finalize votes`"):
            await run.signal(Vote.no, "cleo", idempotency_key="a")

        assert await FormatGuard("votes", rig.running.client, rig.running.watcher).finalize() == []
        for _ in range(2):
            await run.signal(Vote.no, "cleo", idempotency_key="a")
            await run.signal(Vote.yes, "anna", idempotency_key="a")
        await run.signal(Vote.yes, "ben", idempotency_key="b")
        assert await run.result(timeout=PATIENCE) == ["ANNA", "BEN", "CLEO"]
