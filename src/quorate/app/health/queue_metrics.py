"""The gauges of queues. Workers export them, and so does ``quorate app queues --metrics``, which needs no worker."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from quorate.app.health.status import QueueLoad

__all__ = ["LABELED_TASKS_MAX", "collect_queues"]

LABELED_TASKS_MAX: Final = 200
"""In an app with more tasks, no series has a task as a label. This bounds the number of series."""


def collect_queues(queues_by_app: Mapping[str, Sequence[QueueLoad]]) -> Iterator[Any]:
    """Yield the metric families. A task has series only while it has runs that are counted."""
    from prometheus_client.core import GaugeMetricFamily

    def gauge(name: str, text: str, *labels: str) -> Any:
        return GaugeMetricFamily(f"quorate_app_{name}", text, labels=("app", "queue", *labels))

    backlog = gauge("queue_backlog", "The tasks of a queue in each stage.", "stage")
    oldest = gauge("queue_oldest_wait_seconds", "The longest current wait of an incoming or waiting task.")
    behind = gauge("queue_behind_seconds", "The wait beyond which the queue is behind.")
    paused = gauge("queue_paused", "Whether the whole queue is paused.")
    workers = gauge("queue_workers", "The workers that execute the queue.")
    task_backlog = gauge("task_backlog", "The runs of a task in each stage.", "task", "stage")
    task_oldest = gauge("task_oldest_wait_seconds", "The longest current wait of a run of a task.", "task")
    for app, queues in queues_by_app.items():
        has_task_labels = sum(len(queue.tasks) for queue in queues) <= LABELED_TASKS_MAX
        for queue in queues:
            labels = (app, queue.name)
            for stage, count in queue.total.counts.items():
                backlog.add_metric((*labels, stage), count)
            oldest.add_metric(labels, queue.total.oldest_wait)
            behind.add_metric(labels, queue.behind)
            paused.add_metric(labels, queue.is_paused)
            workers.add_metric(labels, queue.workers)
            for task, load in queue.tasks.items() if has_task_labels else ():
                if any(load.counts.values()):
                    for stage, count in load.counts.items():
                        task_backlog.add_metric((*labels, task, stage), count)
                    task_oldest.add_metric((*labels, task), load.oldest_wait)
    yield from (backlog, oldest, behind, paused, workers, task_backlog, task_oldest)
