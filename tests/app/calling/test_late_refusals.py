"""A call that could not finish in time is refused with an error that says that it has not run."""

import asyncio
import pickle

import msgspec
import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, Gate, rigged
from quorate import CallFailed, Indeterminate, NotHappened, TooLate
from quorate.app.core.records.failures import CallPrevented, decode_error, encode_error
from quorate.app.model.extensions import outcome_of
from quorate.app.runtime import mailbox

pytestmark = pytest.mark.portable


@pytest.fixture
def refusals(monkeypatch):
    """The errors with which the worker has refused calls. It refuses those at once that find their key busy."""
    errors, overloaded = [], mailbox.Mailbox._overloaded

    def record(*arguments):
        errors.append(overloaded(*arguments))
        return errors[-1]

    monkeypatch.setattr(mailbox, "MARGIN_SECONDS", PATIENCE)
    monkeypatch.setattr(mailbox, "MARGIN_SHARE", 1.0)
    monkeypatch.setattr(mailbox.Mailbox, "_overloaded", record)
    return errors


async def busy_desk(rig, **options):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Desk(q.Component[str]):
        @q.call
        async def hold(self) -> None:
            await gate.wait()

        @q.call
        async def plain(self) -> None: ...

        @q.call(idempotent=True)
        async def once(self) -> None: ...

        @q.read
        async def read(self) -> None: ...

        @q.call(idempotent=True)
        async def pass_on(self) -> None:
            await Desk.at("busy").once()

    await rig.start(**options)
    for key in "busy", "idle":
        await Desk.at(key, timeout=2 * PATIENCE).read()
    held = asyncio.ensure_future(Desk.at("busy", timeout=2 * PATIENCE).hold())
    await gate.reached()
    rig._stack.push_async_callback(lambda: gate.open() or held)
    return Desk


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize("method", ["plain", "once", "read"])
@rigged
async def test_refusal_is_only_overloaded_and_is_not_retried(rig, refusals, method, remote):
    desk = await busy_desk(rig, remote=remote)
    with pytest.raises(NotHappened, match=r"Desk 'busy'.* was not started") as raised:
        await getattr(desk.at("busy", timeout=PATIENCE), method)()
    for error in raised.value, pickle.loads(pickle.dumps(raised.value)):
        assert (type(error), outcome_of(error)) == (TooLate, "refused")
    assert [type(error) for error in refusals] == [TooLate]
    message = encode_error(1, refusals[0])
    assert msgspec.structs.astuple(message)[:4] == (1, "Overloaded", str(refusals[0]), "")  # as older callers read it
    assert type(decode_error(message)) is TooLate


@rigged
async def test_refusal_that_a_method_passes_on_is_no_failed_attempt(rig, refusals):
    desk = await busy_desk(rig)
    with pytest.raises(CallFailed) as raised:
        await desk.at("idle", timeout=2 * PATIENCE).pass_on()
    assert (raised.value.type, isinstance(raised.value, CallPrevented)) == ("TooLate", True)


@rigged
async def test_full_queue_is_only_overloaded(rig, monkeypatch):
    desk = await busy_desk(rig)
    monkeypatch.setattr(mailbox, "QUEUE_MAX", 0)
    monkeypatch.setattr(mailbox, "CALLS_MAX", 0)
    with pytest.raises(NotHappened, match="calls wait for") as raised:
        await desk.at("busy", timeout=PATIENCE).plain()
    assert not isinstance(raised.value, Indeterminate)
