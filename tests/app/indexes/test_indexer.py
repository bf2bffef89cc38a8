"""The work that an index adds to a write."""

import sys

import msgspec

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate.app.core._core import Changes
from quorate.app.core.records.head import EMPTY
from quorate.testing import run_app


@in_event_loop
async def test_usual_write_runs_no_python_but_the_index_function():
    app, called = q.App("indexed"), []

    def term_of(number):
        return "text", number, 1.5

    @app.sharded(slots=1)
    class Key(q.Component[int]):
        by_number = q.Index(int, term_of)

        @q.call(idempotent=True)
        async def touch(self) -> None:
            await self.state.put(1)

    async with run_app(app) as rig:
        await Key.at(0).touch()
        [activation] = rig.running.host.activations()
        indexer, value = activation.state.key.slot.indexer, (msgspec.Raw(b"\x02"),)
        changes, previous = Changes(schema=Key.schema, value=value), sys.getprofile()
        sys.setprofile(lambda frame, event, _: event == "call" and called.append(frame.f_code))
        try:
            indexer.check(Key.schema, value, "Key 0")
            indexer.update(EMPTY, changes, "Key 0")
        finally:
            sys.setprofile(previous)
    assert [code.co_name for code in called if code.co_filename.endswith(".py")] == ["term_of"]
    assert len(changes.entries) == 1
