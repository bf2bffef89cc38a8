"""After the last erasure and all stated periods, nothing of a run is left in the store or in any worker."""

import asyncio
import gc
import types

from simulator.laws.judge import Violation
from simulator.laws.transactions import find_marks

LAW = "nothing stays"
_OUTSIDE = (type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType, types.FrameType, BaseException)
"""Through these, everything in the process can be reached."""
_DECLARATIONS = ("App", "Definition", "Extensions", "Limit", "Method", "Program")
"""The workers of a version share these."""


def in_store(judge):
    violations = find_marks(judge)
    for (component, key), rows in judge.ledger.rows.items():
        # A limit and a relay keep their values, and no story erases a daemon.
        kinds = {kind for kind, _ in rows} - ({"head"} if component.startswith(("limit:", "outbox:")) else set())
        if kinds and component != "Branch":
            text = f"{component}/{key.decode()} still has rows: {', '.join(sorted(kinds))}"
            violations.append(Violation(LAW, "no row stays", text))
    return violations


def in_workers(judge):
    """Search all that a worker and its tasks can reach for the id of a run, in any form in which it is a key."""
    ids = {life.id for life in judge.ledger.lives}
    ids |= {id.encode() for id in ids}
    for worker in judge.stage.live_workers() if ids else ():
        if path := _find(ids, [worker.running, *asyncio.all_tasks(worker.loop)]):
            return [Violation(LAW, "no task, timer, ticket or problem stays", f"a worker still has {' > '.join(path)}")]
    return []


def _find(wanted, roots):
    """Return the names of the classes on a path from the roots to one of the wanted texts, or None."""
    parents, queue = dict.fromkeys(map(id, roots)), list(roots)
    for holder in queue:
        for held in gc.get_referents(holder):
            kind = type(held)
            if kind is str or kind is bytes:
                if held in wanted:
                    path = [repr(held)]
                    while holder is not None:
                        path, holder = [type(holder).__name__, *path], parents[id(holder)]
                    return path
            elif id(held) not in parents and not isinstance(held, _OUTSIDE) and _is_inside(kind):
                parents[id(held)] = holder
                queue.append(held)
    return None


def _is_inside(kind):
    return (
        not kind.__module__.startswith(("simulator", "logging", "_contextvars")) and kind.__name__ not in _DECLARATIONS
    )
