"""``quorate sim``: run simulated clusters with many seeds, and print which seeds failed.

This file has the options and the output. The rest is in :mod:`quorate.testing.simulation`, imported only when it runs.
"""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from quorate.cli.inputs.options import ListOption, Seconds, json_option

if TYPE_CHECKING:
    from quorate.testing.simulation.seeds import Outcome

__all__ = ["sim"]

PROFILES = (
    "mixed",
    "calm",
    "rough",
    "membership",
    "snapshots",
    "disks",
    "clocks",
    "reads",
    "lease",
    "storm",
    "rollbacks",
    "slow",
)


class Seeds(click.ParamType[list[int]] if TYPE_CHECKING else click.ParamType):  # type: ignore[misc]
    """``7``, ``1..1000``, or a list of these, separated by commas."""

    name = "seeds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> list[range]:
        if isinstance(value, list):
            return value
        ranges = []
        for part in str(value).split(","):
            first, _, last = part.partition("..")
            try:
                span = range(int(first), int(last or first) + 1)
            except ValueError:
                self.fail(f"invalid seeds {value!r}: expected 7, 1..1000 or 1..10,42", param, ctx)
            if not span:
                self.fail(f"empty range {part!r}: the second number is the last seed", param, ctx)
            ranges.append(span)
        return ranges


@click.command()
@click.option(
    "--seeds", cls=ListOption, type=Seeds(), default="1..100", show_default=True, help="7, 1..1000, or 1..10,42."
)
@click.option(
    "--nodes", type=click.IntRange(1, 15), default=3, show_default=True, help="Number of voters at the start."
)
@click.option(
    "--seconds", type=Seconds(0, min_open=True), default=30, show_default=True,
    help="Simulated time of faults in each run, as in 90 or 5m.",
)  # fmt: skip
@click.option(
    "--profile",
    type=click.Choice(PROFILES, case_sensitive=False),
    default="mixed",
    show_default=True,
    help="Kind of faults.",
)
@click.option(
    "--jobs",
    "-j",
    type=click.IntRange(1),
    default=os.cpu_count() or 1,
    help="Number of processes.  [default: all cores]",
)
@click.option("--mutation", help="Reintroduce a known bug (debug builds only).")
@click.option("--fail-fast", "-x", is_flag=True, help="Stop at the first seed that fails.")
@click.option("--transcript", is_flag=True, help="Print the last steps of each node of a failed run.")
@json_option
@click.pass_context
def sim(
    ctx: click.Context,
    seeds: list[range],
    nodes: int,
    seconds: float,
    profile: str,
    jobs: int,
    mutation: str | None,
    fail_fast: bool,
    transcript: bool,
    as_json: bool,
) -> None:
    """Simulate one cluster per seed: apply faults and load, heal the cluster, then check the results.

    The same seed, nodes, time and profile produce the same run on any machine. Exit code 1 means that a seed failed.
    """
    import quorate.raft
    from quorate.testing.simulation.seeds import run_many

    if mutation is not None and mutation not in quorate.raft.mutations():
        known = ", ".join(quorate.raft.mutations()) or f"none in a {quorate.raft.BUILD} build"
        raise click.UsageError(f"unknown mutation {mutation!r}; expected one of {known}")
    all_seeds = (seed for span in seeds for seed in span)
    total = sum(len(span) for span in seeds)
    outcomes = run_many(
        all_seeds, jobs=min(jobs, total), nodes=nodes, seconds=seconds, profile=profile, mutation=mutation
    )
    failed, totals = _collect(outcomes, total, fail_fast=fail_fast, transcript=transcript, as_json=as_json)
    if as_json:
        click.echo(json.dumps({**totals, "failures": [_failure_json(outcome, transcript) for outcome in failed]}))
    else:
        _print_summary(totals, len(failed))
    ctx.exit(1 if failed else 0)


def _collect(
    outcomes: Iterator[Outcome], total: int, *, fail_fast: bool, transcript: bool, as_json: bool
) -> tuple[list[Outcome], dict[str, Any]]:
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    from quorate.cli.output.tables import console

    err = console(stderr=True)
    failed: list[Outcome] = []
    totals: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    profiles: Counter[str] = Counter()
    columns = (
        TextColumn("seeds"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
        TextColumn("{task.fields[failed]}"),
    )
    with Progress(*columns, console=err, disable=as_json or not err.is_terminal) as progress:
        task = progress.add_task("", total=total, failed="")
        for outcome in outcomes:
            totals["seeds"] += 1
            totals["cpu_seconds"] += outcome.cpu_seconds  # type: ignore[assignment]
            for name in ("simulated_seconds", "steps", "elections", "committed", "operations", "snapshots"):
                totals[name] += outcome.stats.get(name, 0)
            totals["snapshots_installed"] += outcome.stats.get("snapshots_installed", 0)
            totals["changes"] += outcome.stats.get("changes", 0)
            faults.update(outcome.stats.get("faults", {}))
            profiles[str(outcome.stats.get("profile"))] += 1
            if not outcome:
                failed.append(outcome)
                if not as_json:
                    _print_failure(outcome, transcript)
                if fail_fast:
                    break
            progress.update(task, advance=1, failed=f"{len(failed)} failed" if failed else "")
    return failed, {**totals, "faults": dict(faults), "profiles": dict(profiles)}


def _print_failure(outcome: Outcome, transcript: bool) -> None:
    click.echo(f"seed {outcome.seed} failed after {outcome.at_seconds:.3f} s: {outcome.rule}: {outcome.detail}")
    click.echo(f"    {outcome.command}")
    if transcript and outcome.transcript:
        click.echo(outcome.transcript)


def _failure_json(outcome: Outcome, transcript: bool) -> dict[str, Any]:
    fields = {name: getattr(outcome, name) for name in ("seed", "rule", "detail", "at_seconds", "command")}
    return {**fields, "transcript": outcome.transcript} if transcript else fields


def _print_summary(totals: dict[str, Any], failed: int) -> None:
    from rich.table import Table

    from quorate.cli.output.tables import console

    table = Table(title="simulation", show_header=False)
    table.add_column(style="bold")
    table.add_column(justify="right")
    simulated, cpu_seconds = totals.get("simulated_seconds", 0), totals.get("cpu_seconds", 0)
    rows = {
        "seeds": totals.get("seeds", 0),
        "failed": failed,
        "simulated": f"{simulated / 3600:.2f} h",
        "simulated seconds per core-second": f"{simulated / cpu_seconds:.0f}" if cpu_seconds else "–",
    }
    rows |= {
        name.replace("_", " "): f"{int(totals.get(name, 0)):,}"
        for name in ("steps", "elections", "committed", "operations", "snapshots", "snapshots_installed", "changes")
    }
    rows["faults"] = ", ".join(f"{name} {count}" for name, count in sorted(totals["faults"].items())) or "none"
    for name, value in rows.items():
        table.add_row(name, str(value))
    console().print(table)
