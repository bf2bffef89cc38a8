"""One function says which errors are worth a retry."""

import asyncio

import pytest

from quorate import errors
from quorate.app.common.transient import is_transient
from quorate.app.workflows.outputs import read_events

pytestmark = pytest.mark.portable

CLASSES = [one for one in vars(errors).values() if isinstance(one, type) and issubclass(one, BaseException)]
OUTAGES = (
    "ConnectionLost", "Indeterminate", "Moved", "NoQuorum", "NotHappened", "NotLeader", "Overloaded", "RequestTimeout",
    "Unreachable", "LockBusy", "TooLate",
)  # fmt: skip


def test_transient_errors_are_the_outages():
    assert {one.__name__ for one in CLASSES if is_transient(one.__new__(one))} == set(OUTAGES)
    assert not is_transient(ConnectionError())


@pytest.mark.parametrize("name", OUTAGES)
def test_reader_of_an_output_asks_again_after_an_outage_but_not_after_a_refusal(name):
    failures = [errors.AccessDenied("denied"), getattr(errors, name)("away")]

    async def ask(after, seconds):
        raise failures.pop()

    async def read():
        return [item async for item in read_events("Flow 'run'", ask, None, bytes)]

    with pytest.raises(errors.AccessDenied):
        asyncio.run(read())
