"""Which task queues are compared in which workload, and the styles among which the trial chooses.

The first style of each system is the one that is used without a trial.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

Style = dict[str, Any]
"""Options of a system's ``serve``."""

KINDS = ("async", "plain")
"""How the function of the task is defined."""


class Candidate(NamedTuple):
    module: str
    styles: Sequence[Style]
    options: Style = {}  # noqa: RUF012
    kinds: Sequence[str] = KINDS

    def styles_for(self, kind: str, workers: int | None) -> list[Style]:
        """Return the styles that fit a kind of function, and a number of workers if that is given."""
        return [
            style
            for style in self.styles
            if workers in (None, style["workers"]) and (kind, style.get("pool")) != ("async", "gevent")
        ]


class Workload(NamedTuple):
    title: str
    candidates: Sequence[Candidate]
    """Quorate is the first."""
    has_nodes: bool = False
    has_backlog: bool = False


QUORATE = Candidate("quorate", [{"workers": 1}, {"workers": 2}], {"send": "enqueue"})
WITH_START = QUORATE._replace(options={"send": "start"})
NARROW = QUORATE._replace(options={"send": "enqueue", "is_narrow": True})
"""With the small ``concurrency`` that the guide recommends, so that most of a backlog waits in the queue."""
DRAMATIQ = Candidate(
    "dramatiq",
    [
        {"pool": "gevent", "workers": 2, "concurrency": 32},
        {"pool": "threads", "workers": 2, "concurrency": 32},
        {"pool": "threads", "workers": 2, "concurrency": 8},
        {"pool": "threads", "workers": 1, "concurrency": 16},
    ],
)
PGQUEUER: list[Style] = [{"workers": 1, "batch": 100}, {"workers": 2, "batch": 500}, {"workers": 2, "batch": 100}]
CELERY: list[Style] = [
    {"pool": "solo", "workers": 8},
    {"pool": "solo", "workers": 2},
    {"pool": "prefork", "workers": 2, "concurrency": 2},
]
PROCRASTINATE = Candidate("procrastinate", [{"workers": 2, "concurrency": 16}, {"workers": 6, "concurrency": 16}])
TRIGGERS: list[Style] = [{"has_trigger": True}, {"has_trigger": False}]
IN_TRANSACTION: Style = {"in_transaction": True}

WORKLOADS = {
    "nodes": Workload(
        "single tasks, beside Redis",
        [
            QUORATE,
            WITH_START,
            DRAMATIQ,
            *(Candidate("celery", CELERY, {"fsync": when}, ["plain"]) for when in ("always", "everysec")),
        ],
        has_nodes=True,
    ),
    "postgres": Workload(
        "single tasks, on PostgreSQL",
        [QUORATE, WITH_START, *(Candidate("pgqueuer", PGQUEUER, options) for options in TRIGGERS), PROCRASTINATE],
    ),
    "nodes-backlog": Workload("a backlog, beside Redis", [QUORATE, NARROW, DRAMATIQ], has_nodes=True, has_backlog=True),
    "postgres-backlog": Workload(
        "a backlog, on PostgreSQL",
        [QUORATE, NARROW, Candidate("pgqueuer", PGQUEUER, {"has_trigger": False})],
        has_backlog=True,
    ),
    "transaction": Workload(
        "enqueued in a transaction",
        [
            QUORATE._replace(options={"send": "outbox"}),
            PROCRASTINATE._replace(options=IN_TRANSACTION),
            Candidate("dbos", [{"workers": 2, "concurrency": 64}]),
            *(Candidate("pgqueuer", PGQUEUER, options | IN_TRANSACTION) for options in TRIGGERS),
        ],
    ),
}
PEERS = ("celery", "dramatiq", "procrastinate", "pgqueuer", "dbos")
