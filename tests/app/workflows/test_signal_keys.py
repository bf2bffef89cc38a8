"""The ``idempotency_key`` of a signal belongs to that signal of that run."""

import os

import pytest

from app.support.apps.vote_app import Vote, app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate import InvalidArgument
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
async def test_key_that_an_old_run_has_stored_without_a_scope_still_drops_its_repetition(monkeypatch):
    async with run_app(app, store=os.environ.get("QUORATE_APP_STORE", "cluster")):
        run = Vote.at("run", timeout=PATIENCE)
        await run.start(2)
        with monkeypatch.context() as patch:
            patch.setattr("quorate.app.state.view.fingerprint", lambda caller, scope: caller)
            await run.signal(Vote.yes, "anna", idempotency_key="a")
        for _ in range(2):
            await run.signal(Vote.no, "cleo", idempotency_key="a")
            await run.signal(Vote.yes, "anna", idempotency_key="a")
        await run.signal(Vote.yes, "ben", idempotency_key="b")
        assert await run.result(timeout=PATIENCE) == ["ANNA", "BEN", "CLEO"]
