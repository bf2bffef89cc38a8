"""Finds deadlocks of a limit: queued runs wait for permits, and every run that holds one waits for a queued run.

The search runs only when someone reads a run's status or the app's health, so it adds no cost to a run that just waits.
It asks limits and runs one after another, so their answers are not a consistent snapshot. It still finds a real
deadlock, because the runs in a deadlock do not change.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import functools
from collections.abc import Mapping
from typing import Any, Final, final

from quorate.app.calling.caller import Caller
from quorate.app.core.records.runs import RunRecord
from quorate.app.limits.records import PREFIX, split_run_name
from quorate.app.model.definition import Definition
from quorate.app.model.methods import Method, read
from quorate.app.values.codec import Codec
from quorate.app.workflows.attempts.engine import Engine
from quorate.errors import QuorateError

__all__ = ["find_deadlock", "find_deadlocks", "record_method"]

SEARCH_SECONDS: Final = 2.0
"""A search that takes longer than this stops, and reports no deadlock."""
REQUEST_SECONDS: Final = 2.0
"""The timeout of each request that a search sends to a limit or a run."""
REQUESTS_MAX: Final = 1000
"""A search that needs more requests than this stops, and reports no deadlock."""


@functools.cache
def record_method(workflow: str) -> Method:
    """Return a ``Method`` with which a caller gets a run's record as a single value.

    The caller treats ``Runs.record`` as a ``@read``, but the run serves it as a stream, because a stream does not wait
    for other calls. A real read could queue behind the ``status`` call that started the search for deadlocks, and each
    would then wait for the other.
    """

    async def record() -> RunRecord:
        raise NotImplementedError

    return Method(workflow, "record", read(record), Codec())


@final
class DeadlockFinder:
    """One search for a deadlock. A run or queue that the search reaches twice closes a cycle, and counts as blocked."""

    def __init__(self, caller: Caller, definitions: Mapping[str, Definition]) -> None:
        self._caller = caller
        self._definitions = definitions
        self._seen: set[tuple[str, str]] = set()
        self._request_count = 0

    async def find(self, limit: str, group: str | None = None) -> str:
        """Describe a deadlock of a limit, or of one of its groups. Returns an empty string if there is none."""
        with contextlib.suppress(QuorateError, LookupError):
            for name, holders in await self._call_method(PREFIX + limit, b"", "rivals", group):
                self._seen = {(PREFIX + limit, name)}
                if await self._are_blocked(holders):
                    workflow, _, id = split_run_name(holders[0])
                    return (
                        f"deadlock: the permits of the limit {limit}{name and f' for the group {name!r}'} are held by "
                        f"runs that wait for queued runs, such as {workflow} {id!r}; give parents and children "
                        "different limits, raise the limit, or cancel a holder"
                    )
        return ""

    async def _call_method(self, component: str, key: bytes, method: str, *arguments: Any) -> Any:
        self._request_count += 1
        if self._request_count > REQUESTS_MAX:
            raise LookupError("the search is too long")
        definition = self._definitions[component]
        reference = self._caller.reference(definition, key, definition.slot_of(key), REQUEST_SECONDS)
        method_definition = record_method(component) if method == "record" else definition.methods[method]
        return await self._caller.call(reference, method_definition, arguments, {})

    async def _are_blocked(self, holders: list[str]) -> bool:
        for workflow, _, id in map(split_run_name, holders):
            if not await self._is_blocked(workflow, id, is_holder=True):
                return False
        return True

    async def _is_blocked(self, workflow: str, id: str, *, is_holder: bool = False) -> bool:
        if (workflow, id) in self._seen:
            return True
        record: RunRecord = await self._call_method(workflow, id.encode(), "record")
        if record.is_queued:
            # A queued run is not blocked if it already holds a permit, because it is about to begin. Nor is it blocked
            # if its record names no limit: it then only waits for the start time that was given with ``after=``.
            if is_holder or not record.limit:
                return False
            if (queue := (PREFIX + record.limit, record.group)) in self._seen:
                return True
            self._seen.add(queue)
            blockers = await self._call_method(queue[0], b"", "rivals", record.group)
            return bool(blockers) and await self._are_blocked(blockers[0][1])
        if not (record.is_waiting and record.waits) or record.timer is not None:
            return False
        self._seen.add((workflow, id))
        for wait in record.waits:
            child, _, quoted_id = wait.name.rpartition(".")[0].partition(" ")
            if wait.kind != "child" or not await self._is_blocked(child, ast.literal_eval(quoted_id)):
                return False
        return True


async def find_deadlocks(engine: Engine) -> dict[str, str]:
    """Search each limit on workflow runs for a deadlock.

    The result maps the name of the limit's component to a description, which is empty if there is no deadlock.
    """
    limits = {program.limit.name for program in engine.resources if program.limit is not None}
    return {PREFIX + name: await find_deadlock(engine, name) for name in sorted(limits)}


async def find_deadlock(engine: Engine, limit: str, group: str | None = None) -> str:
    """Describe a deadlock of a limit, or return an empty string.

    The search may call the run whose ``status`` call started it. So it runs in a separate asyncio task with a new
    context, in which its requests do not count as nested calls of that run.
    """
    search = DeadlockFinder(engine.caller, engine.definitions).find(limit, group)
    task = engine.environment.tasks.new_context().run(asyncio.ensure_future, search)
    try:
        return task.result() if (await asyncio.wait([task], timeout=SEARCH_SECONDS))[0] else ""
    finally:
        task.cancel()
