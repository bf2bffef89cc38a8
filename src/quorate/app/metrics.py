"""Statistics of workers, and their export to Prometheus.

The event loop counts in plain lists, because the counters of prometheus-client take a lock for each update. A scrape
reads copies of them from its own thread. No key is ever a label, so the number of series depends on the program alone.
"""

from __future__ import annotations

import itertools
import weakref
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from time import perf_counter
from typing import Any, Final, final

from quorate.app.hosting.host import Host
from quorate.app.model.extensions import CallInfo, Finish, Observer, outcome_of
from quorate.errors import ConfigError
from quorate.node.metrics import MISSING

__all__ = ["BUCKETS", "CallStatistics", "Histogram", "collector_of"]

BUCKETS: Final = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0, 600.0,
)  # fmt: skip
"""Upper bounds in seconds."""


@final
class Histogram:
    """Durations. ``counts`` has a number for each of the buckets, and a last one for all that took longer."""

    __slots__ = ("counts", "total")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS) + 1)
        self.total = 0.0

    def add(self, seconds: float) -> None:
        """Count one duration."""
        self.counts[bisect_left(BUCKETS, seconds)] += 1
        self.total += seconds


@final
class CallStatistics(Observer):
    """What the workers of one app in this process have done."""

    def __init__(self) -> None:
        self.calls: Final[dict[tuple[str, ...], Histogram]] = defaultdict(Histogram)
        """By component, method and outcome."""
        self.commits: Final[dict[tuple[str, ...], Histogram]] = defaultdict(Histogram)
        """By component and outcome."""
        self.lateness: Final[dict[tuple[str, ...], Histogram]] = defaultdict(Histogram)
        """By component and kind."""
        self.events: Final[dict[tuple[str, ...], int]] = defaultdict(int)
        """By component and event."""

    def invoke(self, call: CallInfo) -> Finish:
        """See :class:`Observer`."""
        return partial(self._finish, call, perf_counter())

    def _finish(self, call: CallInfo, started: float, error: BaseException | None) -> None:
        outcome = "ok" if error is None else outcome_of(error)
        self.calls[call.component, call.method, outcome].add(perf_counter() - started)

    def commit(self, component: str) -> Finish:
        """See :class:`Observer`."""
        started = perf_counter()
        return lambda error: self.commits[component, outcome_of(error)].add(perf_counter() - started)

    def count(self, event: str, component: str) -> None:
        """See :class:`Observer`."""
        self.events[component, event.replace(" ", "_")] += 1

    def late(self, kind: str, component: str, seconds: float) -> None:
        """See :class:`Observer`."""
        self.lateness[component, kind].add(seconds)


@final
class Collector:
    """The statistics of all apps in one registry of prometheus-client, which allows each name only once."""

    def __init__(self) -> None:
        self.apps: Final[dict[str, tuple[CallStatistics, Callable[[], Iterable[Host]]]]] = {}

    def collect(self) -> Iterator[Any]:
        """Yield the families of metrics."""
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
        for app, (statistics, hosts) in self.apps.copy().items():
            for labels, histogram in statistics.calls.copy().items():
                calls.add_metric((app, *labels), sum(histogram.counts))
            for labels, number in statistics.events.copy().items():
                events.add_metric((app, *labels), number)
            _add_histograms(durations, app, statistics.calls)
            _add_histograms(commits, app, statistics.commits)
            _add_histograms(lateness, app, statistics.lateness)
            slots, active, queued = _measure(hosts())
            for component in active:
                for gauge, numbers in zip(gauges, (slots, active, queued), strict=True):
                    gauge.add_metric((app, component), numbers[component])
        yield from (calls, durations, commits, lateness, events, *gauges)


_collectors: Final[weakref.WeakKeyDictionary[Any, Collector]] = weakref.WeakKeyDictionary()


def collector_of(registry: Any) -> Collector:
    """Return the collector in a registry, or in the global one for None. Raises ConfigError."""
    try:
        from prometheus_client import REGISTRY
    except ImportError:
        raise ConfigError(MISSING) from None
    registry = REGISTRY if registry is None else registry
    if registry not in _collectors:
        registry.register(_collectors.setdefault(registry, Collector()))
    return _collectors[registry]


def _add_histograms(family: Any, app: str, histograms: dict[tuple[str, ...], Histogram]) -> None:
    bounds = [*map(str, BUCKETS), "+Inf"]
    for labels, histogram in histograms.copy().items():
        buckets = zip(bounds, itertools.accumulate(histogram.counts), strict=True)
        family.add_metric((app, *labels), list(buckets), histogram.total)


def _measure(hosts: Iterable[Host]) -> tuple[Counter[str], Counter[str], Counter[str]]:
    slots, active, queued = Counter[str](), Counter[str](), Counter[str]()
    for host in hosts:
        active.update(host.active)
        for (component, _), owned in host.owned.copy().items():
            slots[component] += 1
            queued[component] += sum(len(activation.waiting) for activation in owned.activations.copy().values())
    return slots, active, queued
