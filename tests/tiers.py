"""Decides when the tests run that are neither ``slow`` nor ``long``.

    marker       the tests                                 run by
    none         all others                                a plain `pytest`, and so the README's command
    costly       the functions in costly.txt               the stage `costly` of .ci/run
    repetition   the cases beyond the sample of SAMPLES    the stage `repetitions` of .ci/nightly

A run that names paths or has ``-k`` includes all three tiers. ``python tests/tiers.py`` writes costly.txt from the
costs that the last gate has measured. A new or renamed test belongs to the first tier until then.
"""

from __future__ import annotations

import collections
import fnmatch
import os
import re
from collections.abc import Iterable
from pathlib import Path

import pytest

COSTLY = Path(__file__).with_name("costly.txt")
QUICK_SHARE = 0.3
"""The share of the measured costs that a plain run gets."""
REPRESENTATIVE_SECONDS_MAX = 1.0
"""The cheapest function of each file stays in a plain run, unless it costs more than this."""
WORKERS_PER_CORE = 3
"""A test that waits occupies one of these workers, and so costs a part of a core."""
SAMPLES = {
    # Each test meets each service or driver, and each file meets most set-ups.
    "backends/test_app.py::*": 6,
    "backends/test_recipes.py::*": 6,
    "backends/test_services.py::*": 6,
    "backends/test_setups.py::*": 8,
    "postgres/test_outbox.py::test_bad_input_is_refused_*": 5,
    "app/django/test_project.py::test_task_runs_later_unless_its_request_rolls_back": 1,
    "app/values/test_changed_types.py::test_generated_changes_of_types_*": 3,
    "bench/test_commands.py::test_help_shows_the_command": 10,
}
"""For test functions that repeat one check with many parameters: how many cases of each function the gate runs."""


def markers_to_leave_out(config: pytest.Config) -> set[str]:
    if config.option.markexpr:
        return set()
    is_plain = config.args_source is not pytest.Config.ArgsSource.ARGS and not config.option.keyword
    return {"slow", "long", "costly", "repetition"} if is_plain else {"slow", "long"}


def mark_tiers(items: list[pytest.Item]) -> None:
    costly = set(COSTLY.read_text(encoding="utf-8").splitlines())
    functions = collections.defaultdict(dict)
    for item in items:
        if not any(marker.name in ("slow", "long") for marker in item.iter_markers()):
            function, _, case = item.nodeid.partition("[")
            functions[function][case] = item
    uses_by_file = collections.defaultdict(collections.Counter)
    for function, cases in functions.items():
        if function in costly:
            for item in cases.values():
                item.add_marker("costly")
        if len(cases) > 1 and (size := sample_size(function)):
            for case in cases.keys() - choose_sample(cases, size, uses_by_file[function.partition("::")[0]]):
                cases[case].add_marker("repetition")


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
    """Return the functions that a plain run has no time for, given the lines that costs.py writes."""
    seconds = collections.Counter()
    for line in measurements:
        processor, wall, test = line.split(" ", 2)
        seconds[test.partition("[")[0]] += max(float(processor), float(wall) / WORKERS_PER_CORE)
    seconds_left, files, costly = QUICK_SHARE * seconds.total(), set(), []
    for function, cost in reversed(seconds.most_common()):
        file = function.partition("::")[0]
        seconds_left -= cost
        if seconds_left < 0 and (file in files or cost > REPRESENTATIVE_SECONDS_MAX):
            costly.append(function)
        files.add(file)
    return sorted(costly)


if __name__ == "__main__":
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "quorate/costs")
    lines = [line for stage in ("test", "costly") for line in (folder / stage).read_text("utf-8").splitlines()]
    COSTLY.write_text("".join(f"{function}\n" for function in find_costly(lines)), encoding="utf-8")
