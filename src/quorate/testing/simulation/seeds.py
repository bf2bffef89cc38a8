"""Run simulations by seed: one, many on several cores, or as many as it takes to find a known bug."""

from __future__ import annotations

import time
import traceback
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass, field
from itertools import islice
from multiprocessing import get_context
from typing import Any, Final

from quorate.testing.simulation.cluster import SimCluster
from quorate.testing.simulation.failure import SimulationFailed

__all__ = ["Outcome", "find_violation", "run_many", "run_seed"]


@dataclass(frozen=True)
class Outcome:
    """The result of one seed. ``rule`` is the rule that was broken, or empty."""

    seed: int
    rule: str = ""
    detail: str = ""
    at_seconds: float = 0.0
    command: str = ""
    transcript: str = field(default="", repr=False)
    cpu_seconds: float = 0.0
    stats: Mapping[str, Any] = field(default_factory=dict, repr=False)

    def __bool__(self) -> bool:
        return not self.rule


def run_seed(
    seed: int,
    *,
    nodes: int = 3,
    seconds: float = 30.0,
    profile: str = "mixed",
    config: Mapping[str, Any] | None = None,
    mutation: str | None = None,
    trace: int = 40,
) -> Outcome:
    """Run one seed: faults and load for this many simulated seconds, then healing, then the checks.

    >>> bool(run_seed(1, seconds=2, profile="calm"))
    True
    """
    started = time.process_time()
    cluster: SimCluster | None = None
    failed: dict[str, Any] = {}
    try:
        cluster = SimCluster(nodes=nodes, seed=seed, profile=profile, config=config, mutation=mutation, trace=trace)
        cluster.run(seconds).heal().check()
    except SimulationFailed as failure:
        failed = {
            "rule": failure.rule,
            "detail": failure.detail,
            "command": failure.command,
            "transcript": failure.transcript,
        }
    except Exception as error:
        # A core that raises is a failure of this seed, and must not end the runs of the others.
        failed = {"rule": "exception", "detail": f"{error!r}\n{traceback.format_exc()}"}
        if cluster is not None:
            failed.update(command=cluster.replay_command(), transcript=cluster.transcript())
    return Outcome(
        seed,
        at_seconds=0.0 if cluster is None else cluster.now / 1e6,
        cpu_seconds=time.process_time() - started,
        stats={} if cluster is None else cluster.stats(),
        **failed,
    )


def run_many(seeds: Iterable[int], *, jobs: int = 1, **arguments: Any) -> Iterator[Outcome]:
    """Run many seeds in ``jobs`` processes, and yield their outcomes as they arrive."""
    if jobs <= 1:
        for seed in seeds:
            yield run_seed(seed, **arguments)
        return
    remaining = iter(seeds)
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn")) as pool:
        running: set[Future[Outcome]] = set()
        try:
            while True:
                for seed in islice(remaining, 2 * jobs - len(running)):
                    running.add(pool.submit(run_seed, seed, **arguments))
                if not running:
                    return
                done, running = wait(running, return_when=FIRST_COMPLETED)
                for future in done:
                    yield future.result()
        finally:
            for future in running:
                future.cancel()


PROFILES_BY_MUTATION: Final[Mapping[str, tuple[str, ...]]] = {
    "change_before_commit": ("membership",),
    "two_changes_in_flight": ("membership",),
    "config_not_undone": ("membership",),
    "joint_needs_one_majority": ("membership",),
    "learner_counts_in_quorum": ("membership",),
    "removed_leader_stays": ("membership",),
    "snapshot_keeps_conflict": ("snapshots",),
    "snapshot_without_configuration": ("membership", "snapshots"),
    "persisted_by_index_alone": ("disks", "rough"),
    "leader_counts_unpersisted": ("disks", "rough"),
    "ack_before_persist": ("disks", "rough"),
    "vote_not_persisted": ("disks", "rough"),
    "term_not_persisted": ("disks", "rough"),
    "read_token_reused": ("reads",),
    "lease_ignores_pause": ("lease",),
    "lease_ignores_vote_promise": ("lease",),
    "history_not_compared": ("rollbacks",),
    "history_without_marks": ("rollbacks",),
    "history_not_truncated": ("rollbacks",),
    "snapshot_without_history": ("rollbacks",),
    "rollback_not_repaired": ("rollbacks",),
    "commit_restored_entries": ("rollbacks",),
    "vote_ignores_rollback": ("rollbacks",),
    "verdict_without_majority": ("rollbacks",),
}
"""The profiles that find a known bug soonest. ``rough`` and ``membership`` find the others."""


def find_violation(
    mutation: str,
    seeds: Iterable[int] = range(1, 201),
    *,
    nodes: int = 3,
    seconds: float = 30.0,
    profiles: Iterable[str] | None = None,
    config: Mapping[str, Any] | None = None,
    within: float | None = None,
) -> Outcome | None:
    """Search for a seed in which a known bug breaks a rule. Return None if there is none ``within`` real seconds.

    ``mutation`` is a name from :func:`quorate.raft.mutations`. This needs a debug build.
    """
    candidates = (
        tuple(profiles) if profiles is not None else PROFILES_BY_MUTATION.get(mutation, ("rough", "membership"))
    )
    deadline = None if within is None else time.perf_counter() + within
    for seed in seeds:
        for profile in candidates:
            if deadline is not None and time.perf_counter() > deadline:
                return None
            outcome = run_seed(seed, nodes=nodes, seconds=seconds, profile=profile, config=config, mutation=mutation)
            if not outcome:
                return outcome
    return None
