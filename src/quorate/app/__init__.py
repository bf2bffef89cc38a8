"""Tasks, workflows and components, which are spread over workers and continue on another one after a crash.

::

    import quorate.app as q

    app = q.App("shop")

    @app.task
    def send_receipt(cents: int) -> None: ...

    @app.sharded(slots=1024)
    class Cart(q.Component[str]):
        @q.call
        async def add(self, cents: int) -> int: ...

    async with app.run("quorate://h1:7400"):
        total = await Cart.at("anna").add(1290)
        await send_receipt.start(total)

docs/internals/architecture.md describes the folders, and follows a call, a message and a run through them.
"""

from __future__ import annotations

try:
    import msgspec as _msgspec
except ImportError as error:
    raise ImportError("quorate.app needs msgspec: pip install msgspec cronsim") from error

from quorate.app.application import App
from quorate.app.database.database import Database
from quorate.app.jobs.job import Run
from quorate.app.limits.limit import Limit, Rate
from quorate.app.limits.records import LimitStatus
from quorate.app.model.allow import Allow, HttpCall, request
from quorate.app.model.component import Component
from quorate.app.model.context import headers
from quorate.app.model.extensions import CallInfo, Proceed
from quorate.app.model.feed import Feed
from quorate.app.model.functions import now, wait
from quorate.app.model.index import Index
from quorate.app.model.listing import Listing
from quorate.app.model.methods import call, cast, read, stream
from quorate.app.model.resources import resource
from quorate.app.model.retry import GiveUp, Interrupted, Retry, RetryAfter
from quorate.app.model.search import IndexNotReady
from quorate.app.running import Running
from quorate.app.schedules.client import Schedules
from quorate.app.schedules.records import ScheduleStatus
from quorate.app.schedules.when import Cron, Every
from quorate.app.state.store import IndexStore, StateStore
from quorate.app.tasks.counting.figures import QueueStatus, TaskCounts
from quorate.app.tasks.queue import TaskQueue
from quorate.app.tasks.task import Task, TaskHandle
from quorate.app.workflows.handle import Signal, WorkflowHandle
from quorate.app.workflows.journal.records import WorkflowStatus
from quorate.app.workflows.logs import is_replaying, logger
from quorate.app.workflows.mapping import map
from quorate.app.workflows.outputs import Output, Retried
from quorate.app.workflows.workflow import Workflow, attempt, run_id, step, step_id
from quorate.errors import Canceled, NoSuchRun, RunEnded, StepFailed, WaitTimeout

__all__ = [
    "Allow",
    "App",
    "CallInfo",
    "Canceled",
    "Component",
    "Cron",
    "Database",
    "Every",
    "Feed",
    "GiveUp",
    "HttpCall",
    "Index",
    "IndexNotReady",
    "IndexStore",
    "Interrupted",
    "Limit",
    "LimitStatus",
    "Listing",
    "NoSuchRun",
    "Output",
    "Proceed",
    "QueueStatus",
    "Rate",
    "Retried",
    "Retry",
    "RetryAfter",
    "Run",
    "RunEnded",
    "Running",
    "ScheduleStatus",
    "Schedules",
    "Signal",
    "StateStore",
    "StepFailed",
    "Task",
    "TaskCounts",
    "TaskHandle",
    "TaskQueue",
    "WaitTimeout",
    "Workflow",
    "WorkflowHandle",
    "WorkflowStatus",
    "attempt",
    "call",
    "cast",
    "headers",
    "is_replaying",
    "logger",
    "map",
    "now",
    "read",
    "request",
    "resource",
    "run_id",
    "step",
    "step_id",
    "stream",
    "wait",
]

del _msgspec
