"""Checks that nothing of a run is left in the store or in any worker after all erasures and retention periods."""

import asyncio
import gc
import types

from simulator.laws.judge import Violation
from simulator.laws.queues import has_room
from simulator.laws.transactions import find_leftover_step_rows

LAW = "nothing stays"
_SKIPPED_TYPES = (type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType, types.FrameType, BaseException)
"""The types that ``_find_reference_chain`` does not follow, because they lead to everything in the process."""
_SKIPPED_TYPES += (types.CodeType,)  # in free-threaded Python, gc lists code constants, which may equal a run's id
_SHARED_CLASSES = ("App", "Declarer", "Definition", "Extensions", "Limit", "Method", "Program")
"""The classes that ``_find_reference_chain`` also skips, because all workers of a version share their instances."""


def find_in_store(judge):
    violations = find_leftover_step_rows(judge)
    for (component, key), rows in judge.store_history.rows.items():
        # Two kinds of row may stay: the main row ("head") of a limit or of an outbox's relay, and any row of the daemon
        # Branch, which no story erases.
        kinds = {kind for kind, _ in rows} - ({"head"} if component.startswith(("limit:", "outbox:")) else set())
        if kinds and component != "Branch":
            text = f"{component}/{key.decode()} still has rows: {', '.join(sorted(kinds))}"
            violations.append(Violation(LAW, "no row stays", text))
    violations += [
        Violation(LAW, "no row stays", f"the key task-{folder.decode()}/{name.decode()} is left")
        for folder, name in judge.stage.task_keys.values
        if folder != b"notes"  # those belong to the app or to a task, and not to a run
        if folder != b"lanes" or _has_executor(judge, name.partition(b"/")[0].decode())
    ]
    workers = list(judge.stage.presence.process_rows.values())
    return violations + [
        Violation(LAW, "no row of a process stays", f"{worker.name} has left one")
        for worker in workers
        if worker.is_dead or workers.count(worker) > 1
    ]


def _has_executor(judge, task):
    """Return whether a worker may claim a task. Only such a worker removes the marker of a lane that is empty."""
    workers = judge.stage.live_workers()
    return task not in judge.story.workflows or any(has_room(judge, worker, task, []) for worker in workers)


def find_in_workers(judge):
    """Return a violation if a worker or one of its asyncio tasks still refers to the id of a run, as str or bytes."""
    ids = {history.id for history in judge.store_history.histories}
    ids |= {id.encode() for id in ids}
    for worker in judge.stage.live_workers() if ids else ():
        if path := _find_reference_chain(ids, [worker.running, *asyncio.all_tasks(worker.loop)]):
            return [Violation(LAW, "no task, timer, ticket or problem stays", f"a worker still has {' > '.join(path)}")]
    return []


def _find_reference_chain(wanted_strings, roots):
    """Return the class names along a chain of references from ``roots`` to one of ``wanted_strings``, or None."""
    parents, queue = dict.fromkeys(map(id, roots)), list(roots)
    for referrer in queue:
        for referent in gc.get_referents(referrer):
            kind = type(referent)
            if kind is str or kind is bytes:
                if referent in wanted_strings:
                    path = [repr(referent)]
                    while referrer is not None:
                        path, referrer = [type(referrer).__name__, *path], parents[id(referrer)]
                    return path
            elif id(referent) not in parents and not isinstance(referent, _SKIPPED_TYPES) and _belongs_to_worker(kind):
                parents[id(referent)] = referrer
                queue.append(referent)
    return None


def _belongs_to_worker(kind):
    return (
        not kind.__module__.startswith(("simulator", "logging", "_contextvars"))
        and kind.__name__ not in _SHARED_CLASSES
    )
