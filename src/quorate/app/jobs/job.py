"""A declared job, and the description of a run that its function receives."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from quorate.app.jobs.record import JobPolicy
from quorate.app.jobs.schedule import Schedule
from quorate.app.model.functions import call_function
from quorate.app.model.introspection import read_signature
from quorate.app.model.resources import Resources, parameter_class

__all__ = ["Job", "Run", "create_job"]


@dataclass(frozen=True, slots=True)
class Run:
    """One run of a job. The job's function receives it as its first parameter.

    * ``id``: unique for each due time, and the same when the run is repeated. Use it to identify what the run writes.
    * ``job``: the name of the job.
    * ``due``: the time for which the run was scheduled.
    * ``epoch``: grows with each worker that owns the job. A database that compares it can refuse writes of a worker
      that has been replaced.
    * ``attempt``: 1 at first, and one more with each retry.
    """

    id: str
    job: str
    due: datetime
    epoch: int
    attempt: int


@dataclass(frozen=True, slots=True)
class Job:
    """A function with its schedule."""

    name: str
    function: Callable[..., Any]
    schedule: Schedule
    policy: JobPolicy
    takes_run: bool
    resources: Mapping[str, object] = field(default_factory=dict)

    def with_resources(self, resources: Resources) -> Job:
        """Return the job with a worker's resources for its remaining parameters. Raises ConfigError."""
        selected = resources.for_function(self.function, f"the job {self.name}", skip=int(self.takes_run))
        return replace(self, resources=selected)

    @property
    def runs_in_thread(self) -> bool:
        """Whether the job is a plain function, which nothing can interrupt."""
        return not any(map(inspect.iscoroutinefunction, (self.function, inspect.unwrap(self.function))))

    async def call(self, run: Run) -> None:
        """Call the function. A function that is not a coroutine function runs in a thread."""
        await call_function(self.function, *([run] if self.takes_run else []), **self.resources)


def create_job(name: str, function: Callable[..., Any], schedule: Schedule, policy: JobPolicy) -> Job:
    """Return a job. Its first parameter takes the run, unless it has a default or the type of a resource."""
    first = next(iter(read_signature(function).parameters.values()), None)
    takes_run = (
        first is not None
        and first.default is first.empty
        and first.kind in (first.POSITIONAL_ONLY, first.POSITIONAL_OR_KEYWORD)
        and (
            first.name.strip("_") in ("run", "")
            or first.annotation is first.empty
            or parameter_class(function, first) is Run
            or re.search(r"\b(Run|Any|object)\b", str(first.annotation)) is not None  # the annotation may be a string
        )
    )
    return Job(name, function, schedule, policy, takes_run)
