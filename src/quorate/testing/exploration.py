"""Fault testing for workflows: runs a scenario once for each fault at each point that it passes.

A *point* is a step, call, wait or message. A *trial* is one execution of the scenario. This module chooses the trials
and judges them. ``_injector.py`` injects the faults, and ``findings.py`` reports the trials that fail.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import random
import time
import traceback
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, TypeAlias, final

from quorate.app import App
from quorate.app.common.durations import Duration, to_seconds
from quorate.app.model.introspection import read_signature
from quorate.errors import Canceled, InvalidArgument, RunEnded
from quorate.testing._injector import Injector, Point
from quorate.testing.apps import AppRig, run_app
from quorate.testing.findings import ExplorationFailed, Fault, Finding

__all__ = ["Exploration", "explore"]

FAULTS: Final = ("crash", "error", "overlap", "late", "cancel", "move")
PROGRESS_SECONDS: Final = 2.0
"""Progress is shown only after an exploration has run for this long."""

Plan: TypeAlias = tuple[Fault, ...]
"""The faults to inject in one execution of the scenario, in order.

The last fault is the one under test. The others only lead the app to code that it would not reach otherwise.
"""


@final
@dataclass(frozen=True)
class Exploration:
    """The counts of a successful :func:`explore`.

    ``points`` counts the steps, calls, waits and messages at which a fault can be injected. ``trials`` counts the
    executions of the scenario with a fault.

    ``skipped`` counts the trials that ``max_trials`` left out, and those in which the scenario never reached the
    fault's point. ``cut_short`` counts the trials in which an injected cancel made the scenario raise Canceled or
    RunEnded, so that its later assertions did not run.
    """

    points: int
    trials: int
    skipped: int = 0
    cut_short: int = 0


@dataclass
class _Trial:
    """One execution of the scenario with the faults in ``plan``, and what the scenario returned or raised."""

    plan: Plan
    injector: Injector
    value: object = None
    error: BaseException | None = None
    is_cut_short: bool = False
    """Whether an injected cancel made the scenario raise, so that its remaining assertions did not run."""

    @property
    def points(self) -> list[Point]:
        return list(self.injector.points.values())

    def finding(self) -> Finding:
        assert self.error is not None, "the trial has failed"
        result = f"Result: {self.error}"
        if frames := traceback.extract_tb(self.error.__traceback__)[1:]:
            place = f"{os.path.basename(frames[0].filename)}:{frames[0].lineno}"
            result = f"Result: the scenario raises {type(self.error).__name__} at {place}: {self.error}"
        kind, moment, point = self.plan[-1] if self.plan else ("", "", "")
        only = ", ".join(map(str, self.plan))
        return Finding(point, kind, moment, self.error, only, f"{self.injector.event_log}\n{result}")


async def explore(
    app: App,
    scenario: Callable[..., Awaitable[object]],
    *,
    provide: Callable[[], Any] | None = None,
    faults: Iterable[str] = ("crash", "error", "overlap", "cancel", "move"),
    before: App | None = None,
    only: str | None = None,
    timeout: Duration = 30.0,
    max_trials: int | None = None,
    seed: int = 0,
    **options: Any,
) -> Exploration:
    """Run a scenario without faults, and then once for each fault at each step, call, wait and message.

    Each of these executions is a *trial*.

    * ``app``: the app under test.
    * ``scenario``: ``async def scenario(rig, ...)``, which asserts what must hold after any fault. Its further
      parameters receive the resources of the same name from ``provide``.
    * ``provide``: returns fresh resources for each trial, or an async context manager that yields them.
    * ``faults``: any of "crash", "error", "overlap", "late", "cancel" and "move".
    * ``before``: an earlier version of the app. Further trials then start with that version, and deploy ``app`` at each
      step, call, wait and message.
    * ``only``: run a single trial, named as in a failure report: ``"crash after Checkout.charge"``.
    * ``timeout``: the time limit of the scenario in each trial, in real time.
    * ``max_trials``, ``seed``: run a random sample of the trials. The same seed takes the same sample.
    * ``options``: passed on to :func:`run_app`.

    Raises ExplorationFailed if the scenario raises, takes too long, leaves a run stuck, or returns a different value
    than it does without faults. Raises InvalidArgument for an invalid option.
    """
    __tracebackhide__ = True  # pytest would print this function above the report
    kinds = {faults} if isinstance(faults, str) else set(faults)
    if unknown := kinds.difference(FAULTS):
        raise InvalidArgument(f"invalid fault {unknown.pop()!r}: expected some of {', '.join(FAULTS)}")
    if not inspect.iscoroutinefunction(scenario):
        raise InvalidArgument(f"invalid scenario {scenario!r}: expected `async def scenario(rig)`")
    if provide is not None and not callable(provide):
        raise InvalidArgument("invalid provide: each trial needs fresh resources, so write provide=lambda: {...}")
    if before is not None and not (isinstance(before, App) and before is not app and before.name == app.name):
        raise InvalidArgument(f"invalid before={before!r}: expected another app with the name {app.name!r}")
    if max_trials is not None and (type(max_trials) is not int or max_trials < 1):
        raise InvalidArgument(f"invalid max_trials={max_trials!r}: expected a number of trials, at least 1")
    # All trials start at the same clock time, so that a scenario can return a time and still be compared.
    options["start"] = options.get("start") or datetime.now(UTC).replace(microsecond=0)
    explorer = _Explorer(app, before, scenario, provide, to_seconds(timeout, "timeout"), options)
    with contextlib.ExitStack() as stack:
        if only is None:  # hide the warnings of the trials, which would bury the report
            logging.getLogger("quorate.app").addFilter(explorer.should_log)
            stack.callback(logging.getLogger("quorate.app").removeFilter, explorer.should_log)
        stack.callback(explorer.show_progress, "")
        result = await explorer.run(kinds, only, max_trials, seed)
    if not explorer.failures:
        return result
    explorer.failures.sort(key=lambda trial: len(trial.injector.event_log.events))
    summary = f"{len(explorer.failures)} of {result.trials} trials at {result.points} points have failed"
    if not result.trials:
        summary = "the scenario fails without any fault"
    elif result.skipped and max_trials is not None:
        summary += f"; they are a sample of {result.trials + result.skipped}, with seed={seed}"
    raise ExplorationFailed(summary, [trial.finding() for trial in explorer.failures]) from explorer.failures[0].error


@final
class _Explorer:
    def __init__(
        self, app: App, before: App | None, scenario: Callable[..., Awaitable[object]],
        provide: Callable[[], Any] | None, timeout: float, options: dict[str, Any],
    ) -> None:  # fmt: skip
        self.failures: Final[list[_Trial]] = []
        self._app = app
        self._earlier_app = before
        self._scenario = scenario
        self._provide = provide
        self._timeout = timeout
        self._options = options
        self._baselines: list[_Trial] = []
        """The executions without faults: one for the app, and then one for its earlier version, if there is one."""
        self._extra_points: set[str] = set()
        """The names of the points that are reached only after a fault."""
        self._started = time.monotonic()

    async def run(self, kinds: set[str], only: str | None, max_trials: int | None, seed: int) -> Exploration:
        """Run the trials, and add those that fail to ``failures``."""
        self._baselines = [await self._run_baseline(app) for app in (self._app, self._earlier_app) if app is not None]
        if self.failures:
            return Exploration(0, 0)
        plans = _single_fault_plans(self._baselines[0].points, kinds) if only is None else [self._parse_plan(only)]
        if self._earlier_app is not None and only is None:
            plans += _single_fault_plans(self._baselines[1].points, {"deploy"})
        points, sample = len({plan[-1].point for plan in plans}), random.Random(seed)
        trials = missed = cut_short = 0
        postponed: list[tuple[Plan, list[Point]]] = []
        while plans and trials != max_trials:
            plan = plans.pop(0 if max_trials is None else sample.randrange(len(plans)))
            self.show_progress(f"trial {trials + 1} of {trials + len(plans) + 1}, {len(self.failures)} failed")
            trial = await self._run_trial(plan, self._earlier_app if _is_deployment(plan) else self._app)
            if trial.error is None and trial.injector.pending_faults:
                if only is not None:
                    raise InvalidArgument(f"invalid only={only!r}: no such fault; the points are {_point_names(trial)}")
                missed += 1
            else:
                trials += 1
                cut_short += trial.is_cut_short
                if trial.error is not None:
                    self.failures.append(trial)
                elif only is None and not _is_deployment(plan):
                    # If a cancel cut the trial short, the scenario's assertions did not run. Extend its plan last,
                    # because another trial may reach the same points and also run the assertions.
                    if trial.is_cut_short:
                        postponed.append((plan, trial.points))
                    else:
                        plans += self._follow_up_plans(plan, trial.points, kinds)
            while postponed and not plans:
                plans += self._follow_up_plans(*postponed.pop(0), kinds)
        return Exploration(points + len(self._extra_points), trials, len(plans) + missed, cut_short)

    def _follow_up_plans(self, plan: Plan, points: list[Point], kinds: set[str]) -> list[Plan]:
        """Return plans that extend ``plan`` by one fault, at each point that no earlier trial has covered.

        ``points`` are the points that the trial of ``plan`` reached. Usually, faults are added only at compensations.
        If ``plan`` ends with a cancel, they are added at every new point, such as a clean-up step or a compensation's
        message. The added fault is never a cancel, so plans cannot grow forever.
        """
        known = self._extra_points | {point.name for point in self._baselines[0].points}
        is_cancel = plan[-1].kind == "cancel"
        new = [point for point in points if (is_cancel or point.is_compensation) and point.name not in known]
        self._extra_points.update(point.name for point in new)
        return [plan + follow_up for follow_up in _single_fault_plans(new, kinds - {"cancel"})]

    def _parse_plan(self, only: str) -> Plan:
        parts = [part.split(maxsplit=2) for part in str(only).split(", ")]
        kinds = FAULTS if self._earlier_app is None else (*FAULTS, "deploy")
        if not all(len(words) == 3 and words[0] in kinds for words in parts):
            raise InvalidArgument(f"invalid only={only!r}: copy it from a report, as in 'crash after Checkout.charge'")
        return tuple(Fault(*words) for words in parts)

    async def _run_baseline(self, app: App) -> _Trial:
        """Run the scenario twice without faults. Both results must agree, or no trial could be compared with them."""
        first, second = await self._run_trial((), app), None
        if first.error is None:
            second = await self._run_trial((), app)
            if second.error is None and (first.value != second.value or _point_names(first) != _point_names(second)):
                second.error = AssertionError(
                    "the scenario differs between two runs without faults: give each run fresh resources, and let no "
                    f"random value decide what happens\n  first: returns {first.value!r} after {_point_names(first)}\n"
                    f"  second: returns {second.value!r} after {_point_names(second)}"
                )
        self.failures.extend(trial for trial in (first, second) if trial is not None and trial.error is not None)
        return first

    async def _run_trial(self, plan: Plan, app: Any) -> _Trial:
        """Run the scenario with the faults in ``plan``. Workers start with ``app``: this version or the earlier one."""
        trial, options = _Trial(plan, Injector(plan)), self._options
        if app is not self._app or any(fault.kind == "move" for fault in plan):
            # Run the app in a separate worker, so that the test's calls survive when that worker is replaced.
            options = {**options, "workers": options.get("workers") or 1}
        async with contextlib.AsyncExitStack() as stack:
            resources = None if self._provide is None else self._provide()
            if isinstance(resources, contextlib.AbstractAsyncContextManager):
                resources = await stack.enter_async_context(resources)
            rig = await stack.enter_async_context(run_app(app, provide=resources, **options))
            if app is not self._app:
                rig._test_connection = await stack.enter_async_context(self._app.connect(rig.client))
                rig._app = self._app if plan else app
            await stack.enter_async_context(trial.injector.attach(rig, {app, self._app}))
            await self._run_scenario(trial, rig, self._scenario_arguments(resources))
        return trial

    def _scenario_arguments(self, resources: object) -> dict[str, object]:
        """Return the resources that the scenario takes."""
        named = resources if isinstance(resources, Mapping) else {}
        signature = read_signature(self._scenario)
        arguments = {name: named[name] for name in list(signature.parameters)[1:] if name in named}
        try:
            signature.bind(None, **arguments)
        except TypeError as error:
            raise InvalidArgument(f"invalid scenario: {error}; it gets the rig, and what provide() names") from None
        return arguments

    async def _run_scenario(self, trial: _Trial, rig: AppRig, arguments: dict[str, object]) -> None:
        """Run the scenario, and set the value or the error of the trial."""
        injector = trial.injector

        async def run_scenario() -> None:
            __tracebackhide__ = True
            try:
                try:
                    trial.value = await self._scenario(rig, **arguments)
                except (Canceled, RunEnded) as error:
                    if not any(repr(id) in str(error) for id in injector.canceled_run_ids):
                        raise
                    trial.is_cut_short = True
                await rig.settle(self._timeout)
            except KeyboardInterrupt, SystemExit:
                raise
            except BaseException as error:  # pytest.fail() and pytest.raises() do not raise an Exception
                trial.error = error

        tasks = [scenario_task := asyncio.create_task(run_scenario())]
        # End the trial as soon as a run is stuck. The exception is a scenario in which runs get stuck even without
        # faults, because that scenario is expected to resume them.
        if self._baselines and not any(baseline.injector.has_been_stuck.is_set() for baseline in self._baselines):
            tasks.append(asyncio.create_task(injector.has_been_stuck.wait()))  # type: ignore[arg-type]
        try:
            ended, _ = await asyncio.wait(tasks, timeout=self._timeout, return_when=asyncio.FIRST_COMPLETED)
            problems = list(injector.stuck_reasons.values())
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        values = [
            baseline.value for baseline in (self._baselines if _is_deployment(trial.plan) else self._baselines[:1])
        ]
        if problems:
            trial.error = AssertionError("; ".join(problems))
        elif scenario_task not in ended:
            trial.error = AssertionError(f"the scenario has not ended within timeout={self._timeout:g} s")
        elif trial.error is None and trial.plan and not injector.canceled_run_ids and trial.value not in values:
            trial.error = AssertionError(f"the scenario returns {trial.value!r}, but {values[0]!r} without faults")

    def should_log(self, record: logging.LogRecord) -> bool:
        """Filter Quorate's log: let records pass only during the trials without faults."""
        return not self._baselines

    def show_progress(self, text: str) -> None:
        """Write a text after the terminal's cursor, if there is a terminal. pytest captures the standard streams."""
        if time.monotonic() - self._started >= PROGRESS_SECONDS and "PYTEST_XDIST_WORKER" not in os.environ:
            with contextlib.suppress(OSError), open("/dev/tty", "w", encoding="ascii") as terminal:
                terminal.write(f"\x1b7\x1b[K {text}\x1b8")


def _single_fault_plans(points: Iterable[Point], kinds: set[str]) -> list[Plan]:
    return [(fault,) for point in points for fault in point.faults() if fault.kind in kinds]


def _is_deployment(plan: Plan) -> bool:
    return any(fault.kind == "deploy" for fault in plan)


def _point_names(trial: _Trial) -> str:
    return ", ".join(sorted(point.name for point in trial.points)) or "none"
