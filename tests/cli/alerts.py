"""Evaluates the rules of examples/deploy/alerts.yaml on real scrapes, with promtool."""

import json
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

RULES = Path(__file__).parents[2] / "examples" / "deploy" / "alerts.yaml"
MINUTES = 20
"""Longer than any rule waits."""

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not on the PATH: install the package prometheus"
)


def samples(text):
    """Return the values in a scrape by name and labels, each with whether it only grows."""
    return {
        (sample.name, frozenset(sample.labels.items())): (sample.value, family.type in ("counter", "histogram"))
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
        if sample.name.startswith("quorate_")
    }


def value(text, name, **labels):
    """Return the sum of the series with these labels, or None if there is none."""
    values = [
        number for (other, pairs), (number, _) in samples(text).items() if other == name and labels.items() <= pairs
    ]
    return sum(values) if values else None


def check_alerts(job, before, after, *names, quiet=()):
    """Check that alerts fire in a situation and not before it, and that the ``quiet`` ones never do.

    ``before`` and ``after`` have a scrape of each instance, or None for one that failed. Prometheus is given the first
    for a while, and then the second for as long, with counters that grow each minute as they did between the two.
    """
    series = []
    for instance, texts in enumerate(zip(before, after, strict=True)):
        first, second = (samples(text or b"") | {("up", frozenset()): (int(bool(text)), False)} for text in texts)
        for name, pairs in first | second:
            start, _ = first.get((name, pairs), (None, False))
            end, grows = second.get((name, pairs), (None, False))
            step = max(end - (start or 0), 0) if grows else 0
            values = [start] * MINUTES + [None if end is None else end + step * minute for minute in range(MINUTES)]
            labels = {**dict(pairs), "job": job, "instance": str(instance)}
            series.append({
                "series": name + "{" + ",".join(f"{key}={json.dumps(text)}" for key, text in labels.items()) + "}",
                "values": " ".join("stale" if number is None else f"{number:f}" for number in values),
            })  # fmt: skip
    firing = f'group by (alertname) (ALERTS{{alertstate="firing", alertname=~"{"|".join([*names, *quiet])}"}})'
    expected = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names]
    checks = [
        {"expr": firing, "eval_time": f"{MINUTES - 1}m", "exp_samples": []},
        {"expr": firing, "eval_time": f"{2 * MINUTES - 1}m", "exp_samples": expected},
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        json.dump({"rule_files": [str(RULES)], "tests": [test]}, file)
        file.flush()
        result = subprocess.run(["promtool", "test", "rules", file.name], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
