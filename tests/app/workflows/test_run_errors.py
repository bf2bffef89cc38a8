"""NoSuchRun and RunEnded on their way to a caller."""

import pytest

import quorate
import quorate.app as q
from app.support.apps.vote_app import Vote, app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate.app.core.records.failures import decode_error, encode_error
from quorate.testing import run_app


@pytest.mark.parametrize("cls", [q.NoSuchRun, q.RunEnded, quorate.InvalidArgument])
def test_error_keeps_its_class_and_older_callers_read_invalid_argument(cls):
    failure = encode_error(1, cls("text"))
    assert failure.error == "InvalidArgument"
    error = decode_error(failure)
    assert (type(error), str(error)) == (getattr(quorate, cls.__name__), "text")


@in_event_loop
async def test_caller_in_another_process_gets_the_subclasses():
    async with run_app(app, workers=1):
        run = Vote.at("run", timeout=PATIENCE)
        with pytest.raises(q.NoSuchRun):
            await run.signal(Vote.no, "early")
        await run.start(0)
        await run.signal(Vote.no, "anna")
        await run.result(timeout=PATIENCE)
        with pytest.raises(q.RunEnded):
            await run.signal(Vote.no, "late", idempotency_key="late")
