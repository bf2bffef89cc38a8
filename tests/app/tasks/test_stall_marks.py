"""A stall mark ends with the session of its author. ``test_roster.py`` shows what it changes."""

from app.support.event_loop import in_event_loop
from app.support.fault_rig import end_session, until
from app.tasks.test_queues import Shop
from quorate.app.tasks.dispatch import stall_marks
from quorate.app.tasks.dispatch.pings import Pings
from quorate.app.tasks.dispatch.stall_marks import StallMarks
from quorate.testing import run_app


@in_event_loop
async def test_mark_ends_with_the_session_of_its_author(monkeypatch):
    monkeypatch.setattr(stall_marks, "MARK_SECONDS", 86_400.0)
    instances, follow_table = set(), StallMarks.follow_table
    monkeypatch.setattr(StallMarks, "follow_table", lambda self: instances.add(self) or follow_table(self))
    monkeypatch.setattr(Pings, "is_overdue", lambda self, worker: False)
    async with run_app(Shop().app, workers=2) as rig:
        author, stalled = rig.workers
        await until(lambda: len(instances), 2)
        marks = next(one for one in instances if one._get_session() is author.membership._session)
        await marks._store(author.name, stalled.name)
        table = stalled.watcher.table
        await until(lambda: list(table.stall_marks.values()), [author.name])
        await end_session(author)
        await until(lambda: not table.stall_marks)
