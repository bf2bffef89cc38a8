"""The requests that a task or step makes to its app after its work. A step's option ``asks`` names them.

``chains.py`` generates such steps, and ``laws/outage_waits.py`` checks their requests.
"""

import contextlib
import dataclasses
import math

from quorate.errors import QuorateError
from simulator.playing import incoming
from simulator.stories.program import QUEUED_TASKS

NEXT_TASK = QUEUED_TASKS[-1]
"""The task that attempts start. A story without it, or without ``accounts``, skips the requests that need them."""
FOR_TASKS = ("enqueue", "enqueue_many", "start", "execute", "status", "result", "resume_queue", "count_queue")
FOR_ACCOUNTS = ("add", "add_with_key", "add_plainly", "nest", "newest", "search")
KINDS = (*FOR_TASKS, *FOR_ACCOUNTS)


@dataclasses.dataclass(eq=False)
class AttemptRequest:
    """One request of an attempt. ``token`` is the input of its run, or the label of its effect."""

    kind: str
    process: object
    began: float
    token: str
    ended: float = math.inf
    error: BaseException | None = None


@contextlib.contextmanager
def recording(world, attempt, kind, token=""):
    """Add a request to ``attempt.requests``, and record how the block ends."""
    attempt.requests.append(request := AttemptRequest(kind, attempt.process, world.now, token))
    try:
        yield request
    except BaseException as error:
        request.error = error
        if isinstance(error, QuorateError):
            world.note(f"gets for {kind} in the {attempt}: {error!r}")
        raise
    finally:
        request.ended = world.now


async def ask(stage, names, attempt, kind):
    """Make a request without a timeout. ``names`` holds the program's globals."""
    if (NEXT_TASK if kind in FOR_TASKS else "Account") in names:
        with recording(stage.world, attempt, kind, stage.witness.token("k")) as request:
            await (_ask_task(stage, names, request) if kind in FOR_TASKS else _ask_account(names["Account"], request))


async def _ask_task(stage, names, request):
    task, id, kind = names[NEXT_TASK], request.token[1:-1], request.kind
    if kind in ("start", "execute"):
        await getattr(task, kind)(names["Order"](token=request.token))
    elif kind in ("resume_queue", "count_queue"):
        await (task.queue.resume() if kind == "resume_queue" else task.queue.status())
    else:
        count = 3 if kind == "enqueue_many" else None
        await incoming.enqueue(stage, names, request, f"{NEXT_TASK}/{id}", count, {})
        if kind in ("status", "result"):
            await getattr(task.at(id), kind)()


def _ask_account(cls, request):
    account, token = cls.at("a"), request.token
    return {
        "add": lambda: account.add(token),
        "add_with_key": lambda: cls.at("a", idempotency_key=token).add(token),
        "add_plainly": lambda: account.add_plainly(token),
        "nest": lambda: account.nest(token, "b"),
        "newest": account.newest,
        "search": lambda: cls.by_size.count(since=0),
    }[request.kind]()
