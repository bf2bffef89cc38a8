"""Statistics of workers, and their export to Prometheus.

The event loop counts in the fields of ``core/worker/observing.pxi``, because the counters of prometheus-client take a
lock for each update. A scrape reads copies of them from its own thread. No key is ever a label, so the number of series
depends on the program alone. In an app with very many tasks, those of each queue count as one component.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import operator
import os
import time
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, final

from quorate._process.forks import after_fork
from quorate.app.core._core import BUCKETS, BaseCallStatistics, Histogram
from quorate.app.health.monitor import HealthMonitor
from quorate.app.health.queue_metrics import LABELED_TASKS_MAX, collect_queues
from quorate.app.health.status import STATUSES, QueueLoad, Report
from quorate.app.model.extensions import Observer, outcome_of
from quorate.app.runtime.host import Host
from quorate.errors import ConfigError
from quorate.node.reports.metrics import MISSING

__all__ = ["BUCKETS", "CallStatistics", "Histogram", "MetricsFile", "Source", "add_to_registry", "merge_processes"]


MULTIPROCESS: Final = "PROMETHEUS_MULTIPROC_DIR"
SHARE_SECONDS: Final = 2.0
"""How often a worker writes its metrics for the other processes, in the multiprocess mode."""
SHARED_SECONDS_MAX: Final = 30.0
"""A file older than this belongs to a dead worker."""

_log = logging.getLogger("quorate.app")


@final
class CallStatistics(BaseCallStatistics, Observer):
    """Counters and histograms for the workers of one app in this process.

    ``calls`` has a histogram for each component, method and outcome, and ``commits`` for each component and outcome.
    """

    def __init__(self) -> None:
        super().__init__(outcome_of)
        self.lateness: Final[dict[tuple[str, ...], Histogram]] = defaultdict(Histogram)
        """By component and kind."""
        self.events: Final[dict[tuple[str, ...], int]] = defaultdict(int)
        """By component and event."""
        _statistics.add(self)

    def count(self, event: str, component: str) -> None:
        """See :class:`Observer`."""
        self.events[component, event.replace(" ", "_")] += 1

    def late(self, kind: str, component: str, seconds: float) -> None:
        """See :class:`Observer`."""
        self.lateness[component, kind].add(seconds)


_statistics: Final[weakref.WeakSet[CallStatistics]] = weakref.WeakSet()


def _reset_in_child() -> None:
    """Reset the statistics in a forked child. The parent still reports the calls from before the fork."""
    for statistics in list(_statistics):
        for counts in (statistics.calls, statistics.commits, statistics.lateness, statistics.events):
            counts.clear()


after_fork(_reset_in_child)


class Source(NamedTuple):
    """An app, and its workers in this process."""

    app: str
    version: str
    statistics: CallStatistics
    workers: Callable[[], list[HealthMonitor]]


@final
class Collector:
    """The statistics of all apps in one registry of prometheus-client, which allows each name only once."""

    def __init__(self, folder: Path | None) -> None:
        self.sources: Final[dict[str, Source]] = {}
        self._folder = folder

    def collect(self) -> Iterable[Any]:
        """Return the metric families."""
        sources = list(self.sources.values())
        if self._folder is None:
            return _collect(sources)
        own = str(os.getpid())
        texts = {own: _text(sources)}
        for source in sources:
            for process, text in _read_shared(self._folder / f"quorate-{source.app}"):
                if process != own:
                    texts[process] = texts.get(process, "") + text
        return merge_processes(texts)


_collectors: Final[weakref.WeakKeyDictionary[Any, Collector]] = weakref.WeakKeyDictionary()
_shared: Final[dict[str, tuple[Path, Source]]] = {}
"""The apps whose workers write their metrics to a folder, by name."""


def add_to_registry(registry: Any, source: Source) -> None:
    """Add the metrics of an app to a registry, or to the global one for None. Raises ConfigError."""
    try:
        from prometheus_client import REGISTRY
    except ImportError:
        raise ConfigError(MISSING) from None
    folder = Path(os.environ[MULTIPROCESS]) if os.environ.get(MULTIPROCESS) else None
    if folder is not None:
        if registry is None:
            _log.warning(
                "%s is set, and a scrape in that mode does not read the global registry, so it lacks the metrics of "
                "the app %s: pass the registry that has the MultiProcessCollector to enable_metrics()",
                MULTIPROCESS, source.app,
            )  # fmt: skip
        if registry is None or registry is REGISTRY:
            folder = None
        else:
            _shared[source.app] = folder / f"quorate-{source.app}", source
    registry = REGISTRY if registry is None else registry
    if registry not in _collectors:
        registry.register(_collectors.setdefault(registry, Collector(folder)))
    _collectors[registry].sources[source.app] = source


def _collect(sources: list[Source]) -> list[Any]:
    return [*_collect_statistics(sources), *_collect_health(sources)]


@final
class _Labels:
    """Adds the series of one app whose first label is a component, and merges those of tasks if it has too many."""

    def __init__(self, app: str, monitors: Sequence[HealthMonitor]) -> None:
        queues = {task: queue for monitor in monitors for task, queue in monitor.task_queues.items()}
        self._app = app
        self._queues = queues if len(queues) > LABELED_TASKS_MAX else {}

    def _merge[T](
        self, series: Iterable[tuple[tuple[str, ...], T]], combine: Callable[[T, T], T]
    ) -> dict[tuple[str, ...], T]:
        merged: dict[tuple[str, ...], T] = {}
        for (component, *others), value in series:
            if (queue := self._queues.get(component)) is not None:  # the step of a task has the task's name
                component, others = f"queue:{queue}", ["task" if label == component else label for label in others]
            labels = (self._app, component, *others)
            merged[labels] = combine(merged[labels], value) if labels in merged else value
        return merged

    def add(
        self, family: Any, series: Iterable[tuple[tuple[str, ...], float]],
        combine: Callable[[float, float], float] = operator.add,
    ) -> None:  # fmt: skip
        for labels, value in self._merge(series, combine).items():
            family.add_metric(labels, value)

    def add_histograms(self, family: Any, histograms: dict[tuple[str, ...], Histogram]) -> None:
        bounds = [*map(str, BUCKETS), "+Inf"]
        series = ((labels, [*one.counts, one.total]) for labels, one in dict(histograms).items())
        for labels, (*counts, total) in self._merge(
            series, lambda one, other: [*map(operator.add, one, other, strict=False)]
        ).items():
            family.add_metric(labels, list(zip(bounds, itertools.accumulate(counts), strict=True)), total)


def _collect_statistics(sources: list[Source]) -> Iterator[Any]:
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

    def family(cls: Any, name: str, text: str, *labels: str) -> Any:
        return cls(f"quorate_app_{name}", text, labels=("app", "component", *labels))

    calls = family(CounterMetricFamily, "calls", "Invocations that have ended.", "method", "outcome")
    events = family(CounterMetricFamily, "events", "Activations, moves of slots, and lost work.", "event")
    durations = family(HistogramMetricFamily, "call_seconds", "From start to answer.", "method", "outcome")
    commits = family(HistogramMetricFamily, "commit_seconds", "Time until a write is durable.", "outcome")
    lateness = family(HistogramMetricFamily, "lateness_seconds", "Delay of reminders, messages and jobs.", "kind")
    gauges = (
        family(GaugeMetricFamily, "slots", "Owned slots."),
        family(GaugeMetricFamily, "activations", "Active keys."),
        family(GaugeMetricFamily, "queued_calls", "Invocations that wait for their turn."),
    )
    for app, _, statistics, workers in sources:
        monitors = workers()
        series = _Labels(app, monitors)
        series.add(calls, ((labels, sum(one.counts)) for labels, one in dict(statistics.calls).items()))
        series.add(events, dict(statistics.events).items())
        series.add_histograms(durations, statistics.calls)
        series.add_histograms(commits, statistics.commits)
        series.add_histograms(lateness, statistics.lateness)
        slots, active, queued = _measure(monitor.host for monitor in monitors)
        for gauge, numbers in zip(gauges, (slots, active, queued), strict=True):
            series.add(gauge, (((component,), numbers[component]) for component in active))
    yield from (calls, durations, commits, lateness, events, *gauges)


def _collect_health(sources: list[Source]) -> Iterator[Any]:
    """Yield the health status and the measurements behind it. An unknown measurement has no series."""
    from prometheus_client.core import GaugeMetricFamily

    def gauge(name: str, text: str, *labels: str) -> Any:
        return GaugeMetricFamily(f"quorate_app_{name}", text, labels=("app", *labels))

    info = gauge("info", "The version of the program that this worker runs.", "version")
    health = gauge("health", "1 for the current status, as this worker sees it.", "status")
    reasons = gauge("health_reason", "1 for each reason why the app is not healthy.", "component", "reason")
    store = gauge("store_up", "Whether the last probe of the store has succeeded.")
    unowned = gauge("unowned_slots", "Slots of the whole app without an owner.", "component")
    failing = gauge("failing_ratio", "The share of recent calls and activations that have failed.", "component")
    backlog = gauge("backlog", "Stored work of the whole app, up to a limit.", "component", "kind")
    ages = gauge("backlog_age_seconds", "The age of the oldest work in the backlog.", "component", "kind")
    foretold = gauge("runs_would_be_stuck", "Waiting runs that this worker would leave stuck.", "component", "line")
    loads = {
        "running_steps": gauge("limit_running_steps", "Attempts and blocks that hold a permit.", "limit"),
        "waiting_steps": gauge("limit_waiting_steps", "Steps and blocks that wait for a permit.", "limit"),
        "admitted_runs": gauge("limit_admitted_runs", "Runs that hold a permit.", "limit"),
        "queued_runs": gauge("limit_queued_runs", "Runs that wait for a permit.", "limit"),
        "oldest_seconds": gauge("limit_oldest_wait_seconds", "The longest current wait for a permit.", "limit"),
    }
    queues: dict[str, Sequence[QueueLoad]] = {}
    for app, version, _, workers in sources:
        monitors = workers()
        snapshots = [monitor.scrape() for monitor in monitors]
        if not snapshots:
            continue
        # A process with several workers of one app reports the least healthy one.
        snapshot = min(filter(None, snapshots), key=lambda one: STATUSES.index(one.verdict.status), default=None)
        info.add_metric((app, version), 1)
        for status in STATUSES:
            is_present = status == ("unknown" if snapshot is None else snapshot.verdict.status)
            health.add_metric((app, status.replace(" ", "_")), is_present)
        if snapshot is None:
            continue
        series, report = _Labels(app, monitors), snapshot.report
        series.add(reasons, sorted(((one.component, one.kind), 1) for one in snapshot.verdict.reasons), max)
        if report.is_store_up is not None:
            store.add_metric((app,), report.is_store_up)
        series.add(unowned, (((component,), slots) for component, slots in snapshot.unowned.items()))
        series.add(failing, (((name,), calls.failed / (calls.total or 1)) for name, calls in report.calls.items()), max)
        piles = {
            (component, kind): pile
            for component, by_kind in (snapshot.verdict.backlog or {}).items()
            for kind, pile in by_kind.counts_by_kind().items()
        }
        series.add(backlog, ((labels, pile.count) for labels, pile in piles.items()))
        series.add(ages, ((labels, pile.age) for labels, pile in piles.items()), max)
        series.add(foretold, _count_foretold(one.report for one in snapshots if one is not None).items())
        views = [one.queues for one in snapshots if one is not None and one.queues]
        queues[app] = max(views, key=lambda loads: len(loads[0].tasks), default=())  # one worker knows the tasks
        for limit, load in {name: load for one in snapshots if one for name, load in one.report.limits.items()}.items():
            for field, family in loads.items():
                family.add_metric((app, limit), getattr(load, field))
    yield from (info, health, reasons, store, unowned, failing, backlog, ages, foretold, *loads.values())
    yield from collect_queues(queues)


def _count_foretold(reports: Iterable[Report]) -> Counter[tuple[str, str]]:
    counts: Counter[tuple[str, str]] = Counter()
    for report in reports:
        for workflow, forecast in report.forecasts.items():
            counts.update({(workflow, group.line): group.count for group in forecast.groups})
    return counts


def _measure(hosts: Iterable[Host]) -> tuple[Counter[str], Counter[str], Counter[str]]:
    slots, active, queued = Counter[str](), Counter[str](), Counter[str]()
    for host in hosts:
        active.update(host.active)
        for (component, _), owned in dict(host.owned).items():
            slots[component] += 1
            queued[component] += sum(len(activation.waiting) for activation in dict(owned.activations).values())
    return slots, active, queued


# Several processes


def merge_processes(texts: Mapping[str, str]) -> list[Any]:
    """Merge the metrics of several processes under the label ``process``. A sum would drop at each restart."""
    from prometheus_client.parser import text_string_to_metric_families

    families: dict[str, Any] = {}
    for process, text in texts.items():
        for family in text_string_to_metric_families(text):
            samples, family.samples = family.samples, []
            families.setdefault(family.name, family).samples += [
                sample._replace(labels={**sample.labels, "process": process}) for sample in samples
            ]
    return list(families.values())


@final
class MetricsFile:
    """In the multiprocess mode, keeps this worker's metrics in a file for the process that is scraped.

    The files of prometheus-client cannot hold them: they would keep the last health status of a dead worker forever.
    """

    def __init__(self, app: str) -> None:
        self._app = app
        self._path: Path | None = None
        self._has_warned = False

    async def write(self) -> float:
        """Write the file, if this mode is used. Returns when to repeat that."""
        if self._app in _shared:
            folder, source = _shared[self._app]
            self._path = folder / str(os.getpid())
            try:
                await asyncio.to_thread(_write_shared, self._path, source)
            except OSError as error:
                if not self._has_warned:
                    _log.warning("cannot write the metrics of this worker for other processes: %s", error)
                self._has_warned = True
        return SHARE_SECONDS

    def close(self) -> None:
        """Delete the file."""
        if self._path is not None:
            with contextlib.suppress(OSError):
                self._path.unlink()


def _text(sources: list[Source]) -> str:
    from prometheus_client import generate_latest

    collector: Any = SimpleNamespace(collect=partial(_collect, sources))
    return generate_latest(collector).decode()


def _write_shared(path: Path, source: Source) -> None:
    path.parent.mkdir(exist_ok=True)
    draft = path.with_suffix(".new")
    draft.write_text(_text([source]), encoding="utf-8")
    draft.replace(path)


def _read_shared(folder: Path) -> Iterator[tuple[str, str]]:
    """Yield the id and the metrics of each process, and delete the files of dead processes."""
    for path in folder.glob("*"):
        with contextlib.suppress(OSError):  # its worker has just stopped
            if time.time() - path.stat().st_mtime > SHARED_SECONDS_MAX:
                path.unlink()
            elif path.name.isdecimal():
                yield path.name, path.read_text(encoding="utf-8")
