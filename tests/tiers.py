"""The three tiers of tests.

    tier     the tests                                            run by
    quick    all others                                           `pytest` and `pytest tests`
    costly   those of costly.txt and of NEED_SERVERS              .ci/run, and `pytest -m costly`
    slow     those with that marker, and cases beyond SAMPLES     .ci/nightly, and `pytest -m slow`

A run that selects a part of the tests, by path or with ``-k``, includes the costly ones. ``python tests/tiers.py``
writes costly.txt from the costs that the last gate has measured. A new or renamed file is quick until then. The
CENTRAL tests stay quick, and the cheapest files of each folder join them.
"""

from __future__ import annotations

import collections
import fnmatch
import functools
import os
import re
import statistics
from collections.abc import Iterable
from pathlib import Path

import pytest

COSTLY = Path(__file__).with_name("costly.txt")
NEED_SERVERS = ("tests/backends/", "tests/postgres/")
FUNCTION_SECONDS_MAX = 0.6
"""A function is costly if its cases together cost more."""
QUICK_SHARE = 0.36
"""The share of the other functions' costs that the quick tier gets in each folder."""
WORKERS_PER_CORE = 3
"""A test that waits occupies one of these workers, and so costs a part of a core."""
CENTRAL = {
    "Raft": ["raft/paper/test_*.py", "raft/test_transcripts.py::*", "raft/test_rollbacks.py", "raft/test_mutations.py"],
    "the log": ["storage/test_log.py", "storage/test_damage.py", "storage/test_power_loss.py"],
    "the store": ["store/test_keys.py", "store/test_permits.py", "store/test_clients.py", "store/test_snapshots.py"],
    "nodes": [
        "node/test_cluster.py::test_leader_without_a_majority_*",
        "node/test_membership.py",
        "node/test_snapshots.py",
    ],
    "backups": ["node/test_backup.py::test_node_runs_from_a_restored_backup_*"],
    "peers": [
        "autopilot/test_policy.py",
        "autopilot/test_*_rules.py",
        "autopilot/test_real_founding.py",
        "autopilot/test_spread.py",
        "autopilot/test_real_votes.py::test_votes_leave_a_host_*",
        "autopilot/test_real_split_brains.py::test_members_that_return_*",
        "autopilot/test_real_changes.py::test_node_with_a_lost_disk_*",
        "autopilot/test_simulation.py::test_laws_hold",
    ],
    "clients": ["client/test_requests.py", "api/test_sessions.py"],
    "keys, watches and expiry": [
        "api/test_keys.py",
        "api/test_watches.py",
        "node/test_key_ttl.py::test_keys_outlive_*",
    ],
    "locks": ["recipes/test_lock.py", "recipes/test_lock_guarantees.py"],
    "other permits": ["recipes/test_rwlock.py", "recipes/test_semaphore.py", "recipes/test_multi_lock.py::*_or_none"],
    "full leases": ["recipes/test_full_lease.py"],
    "elections and candidates": ["recipes/test_election.py", "recipes/test_candidate.py"],
    "groups, queues and barriers": ["recipes/test_group.py", "recipes/test_queue.py", "recipes/test_barriers.py"],
    "limiters and caches": ["recipes/test_limiter.py", "recipes/test_cache.py", "store/test_buckets.py"],
    "partitions": ["recipes/test_partitions.py"],
    "replicated objects": ["replicated/test_replica.py", "replicated/test_snapshots.py"],
    "consistent hashing": ["ring/test_placements.py", "ring/test_reference.py", "recipes/test_ring.py"],
    "live settings": ["mapping/test_mapping.py"],
    "services": ["services/test_services.py", "services/test_picking.py"],
    "components": ["app/model/test_components.py", "app/state/test_atomic_calls.py", "app/placement/test_hand_over.py"],
    "messages and reminders": ["app/delivery/test_delivery.py", "app/delivery/test_reminders.py"],
    "values": ["app/values/test_constraints.py", "app/values/test_arrival.py", "app/model/test_failed_calls.py"],
    "rights of callers": ["app/transport/test_right_to_write.py", "app/runtime/test_middleware_of_repetitions.py"],
    "repetitions and cancels": ["app/cleanup/test_late_repetitions.py", "app/workflows/test_canceled_children.py"],
    "indexes": ["app/indexes/test_indexes.py"],
    "HTTP": ["app/http/test_routes.py"],
    "workflows": ["app/workflows/test_runs.py", "app/workflows/test_cancel.py", "app/workflows/test_timers.py"],
    "tasks": ["app/tasks/test_enqueue.py", "app/tasks/test_queues.py"],
    "limits": ["app/limits/test_limit.py", "app/limits/test_queue.py"],
    "schedules": ["app/schedules/test_run_time_schedules.py", "app/jobs/test_schedules.py"],
    "the outbox": ["app/database/test_relay.py"],
}
"""The tests of each feature's main promises. These files lose only the costly functions that no ``::`` names."""
SAMPLES = {
    # Each test meets each service or driver, and each file meets most set-ups.
    "backends/test_app.py::*": 6,
    "backends/test_recipes.py::*": 6,
    "backends/test_services.py::*": 6,
    "backends/test_setups.py::*": 8,
    "postgres/test_outbox.py::test_bad_input_is_refused_*": 5,
    "app/django/test_project.py::test_task_runs_later_unless_its_request_rolls_back": 1,
    "postgres/test_django.py::test_task_runs_later_unless_its_request_rolls_back": 1,
    "app/django/test_sentry.py::test_task_that_fails_for_good_*": 1,
    "app/values/test_changed_types.py::test_generated_changes_of_types_*": 3,
    "bench/test_commands.py::test_help_shows_the_command": 10,
}
"""For test functions that repeat one check with many parameters: how many cases of each function the gate runs."""


def tiers_to_leave_out(config: pytest.Config) -> list[str]:
    if config.option.markexpr:
        return []
    tests = config.rootpath / "tests"
    is_whole = any(tests.is_relative_to(os.path.abspath(config.invocation_params.dir / path)) for path in config.args)
    return ["costly", "slow"] if is_whole and not config.option.keyword else ["slow"]


@functools.cache
def listed_as_costly() -> set[str]:
    return set(COSTLY.read_text(encoding="utf-8").splitlines())


def is_costly(name: str) -> bool:
    """Return whether a file, or a function given as ``FILE::NAME``, is costly."""
    return name.startswith(NEED_SERVERS) or not listed_as_costly().isdisjoint([name, name.partition("::")[0]])


def is_central(name: str) -> bool:
    """Return whether CENTRAL names a function given as ``FILE::NAME``, or any part of a file."""
    patterns = [pattern for patterns in CENTRAL.values() for pattern in patterns]
    patterns = [one for one in patterns if "::" in one] if "::" in name else [one.split("::")[0] for one in patterns]
    return any(fnmatch.fnmatchcase(name, f"tests/{pattern}") for pattern in patterns)


def mark_tiers(items: list[pytest.Item]) -> None:
    functions = collections.defaultdict(dict)
    for item in items:
        if not item.get_closest_marker("slow"):
            function, _, case = item.nodeid.partition("[")
            functions[function][case] = item
    uses_by_file = collections.defaultdict(collections.Counter)
    for function, cases in functions.items():
        if len(cases) > 1 and (size := sample_size(function)):
            for case in cases.keys() - choose_sample(cases, size, uses_by_file[function.partition("::")[0]]):
                cases.pop(case).add_marker("slow")
        if is_costly(function):
            for item in cases.values():
                item.add_marker("costly")


def sample_size(function: str) -> int | None:
    return next((size for pattern, size in SAMPLES.items() if fnmatch.fnmatchcase(function, f"tests/{pattern}")), None)


def choose_sample(cases: Iterable[str], size: int, uses: collections.Counter[str]) -> list[str]:
    """Return the cases whose ids differ the most. Prefer those with few ``uses``, and count them there."""
    new_words = {case: set(enumerate(re.findall(r"[\w.]+", case))) for case in cases}
    sample = []
    while new_words and len(sample) < size:
        # A new first word counts the most, so that long ids do not crowd a service or a driver out.
        best = min(new_words, key=lambda case: (0 not in dict(new_words[case]), uses[case], -len(new_words[case])))
        sample.append(best)
        new_words = {case: words - new_words[best] for case, words in new_words.items() if case != best}
    uses.update(sample)
    return sample


def find_costly(measurements: Iterable[str]) -> list[str]:
    """Return the files and functions that the quick tier has no time for, given the lines that costs.py writes.

    Most files go to one tier as a whole, so that only one run imports them and starts their clusters.
    """
    folders = collections.defaultdict(lambda: collections.defaultdict(collections.Counter))
    for line in measurements:
        processor, wall, test = line.split(" ", 2)
        file, function = test.partition("::")[0], test.partition("[")[0]
        if file.startswith("tests/"):
            folders[os.path.dirname(file)][file][function] += max(float(processor), float(wall) / WORKERS_PER_CORE)
    costly = []
    for files in folders.values():
        quick_files = {*choose_quick_files(files), *filter(is_central, files)}
        costly += files.keys() - quick_files
        for file in quick_files:
            costly += [function for function, cost in files[file].items() if cost > FUNCTION_SECONDS_MAX]
    return sorted(name for name in costly if not is_central(name))


def choose_quick_files(files: dict[str, dict[str, float]]) -> list[str]:
    """Return the files of a folder whose functions are the cheapest, given the seconds of each function."""
    cheap = {file: [cost for cost in costs.values() if cost <= FUNCTION_SECONDS_MAX] for file, costs in files.items()}
    seconds_left = QUICK_SHARE * sum(map(sum, cheap.values()))
    chosen = []
    for file in sorted(filter(cheap.get, cheap), key=lambda file: statistics.mean(files[file].values())):
        if not chosen or sum(cheap[file]) <= seconds_left:
            chosen.append(file)
            seconds_left -= sum(cheap[file])
    return chosen


if __name__ == "__main__":
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "quorate/costs")
    lines = [line for stage in ("test", "costly") for line in (folder / stage).read_text("utf-8").splitlines()]
    COSTLY.write_text("".join(f"{name}\n" for name in find_costly(lines)), encoding="utf-8")
