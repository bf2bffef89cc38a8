"""``quorate torture``: inject faults into a real cluster while clients use it, and check their history.

This file has the options and the output. The rest is in :mod:`quorate.testing.torture`, imported only when it runs.
"""

from __future__ import annotations

import secrets
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from rich.text import Text

from quorate.cli import visible
from quorate.cli.inputs.options import ListOption, PathParam, json_option
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console, table
from quorate.cli.processes.signals import exit_on_signal
from quorate.errors import NodeFailed, NoQuorum

if TYPE_CHECKING:
    from quorate.testing.torture.checks import Report
    from quorate.testing.torture.runner import Options

__all__ = ["torture"]

ALONE = "postgres-alone"
PROBLEMS_SHOWN = 10
DETAIL_LENGTH_MAX = 1500


@click.command()
@click.option(
    "--minutes", type=click.FloatRange(0, min_open=True), default=1.0, show_default=True, help="Duration of the run."
)
@click.option(
    "--nodes", type=click.IntRange(3, 7), default=3, show_default=True, help="Number of members at the start."
)
@click.option("--seed", type=click.IntRange(0), help="Seed of the schedule.  [default: random, and printed]")
@click.option(
    "--faults", cls=ListOption, default="all", show_default=True, metavar="LIST",
    help="all, none, or kinds and groups (processes, network, disks, clocks, members), separated by commas. Pass "
         "list to describe them.",
)  # fmt: skip
@click.option(
    "--replacements", type=click.IntRange(1), help="With --faults theseus: replace so many nodes, and ignore --minutes."
)
@click.option(
    "--workloads", cls=ListOption, default="all", show_default=True, metavar="LIST",
    help="Operations that the clients perform.",
)  # fmt: skip
@click.option(
    "--store", type=click.Choice(["cluster", "postgres", "postgres-standby", ALONE], case_sensitive=False),
    default="cluster", show_default=True, metavar="STORE",
    help="Where components keep their state: cluster, postgres for a temporary server, postgres-standby for one with "
         "a synchronous standby, or postgres-alone to run without nodes, with other faults.",
)  # fmt: skip
@click.option("--history", type=PathParam(dir_okay=False), help="Write all operations to this file.")
@click.option("--picture", type=PathParam(dir_okay=False), help="Draw a timeline of the run as SVG.")
@click.option(
    "--check", "saved_history", type=PathParam(exists=True, dir_okay=False), metavar="FILE",
    help="Check a saved history instead of running a cluster.",
)  # fmt: skip
@click.option("--stale-reads", is_flag=True, help="Break the clients on purpose, to show that the checks notice.")
@json_option
@click.pass_context
def torture(
    ctx: click.Context,
    minutes: float,
    nodes: int,
    seed: int | None,
    faults: str,
    replacements: int | None,
    workloads: str,
    store: str,
    history: Path | None,
    picture: Path | None,
    saved_history: Path | None,
    stale_reads: bool,
    as_json: bool,
) -> None:
    """Start a real cluster, inject faults, and check what its clients saw.

    Each node is a separate process on this machine. The seed determines the schedule of faults but not the timing of
    the machine, so a second run is similar but not identical. --check checks a saved history again.

    Exit codes: 0 all checks passed; 1 the history shows an error; 2 an option is invalid.
    """
    from quorate.testing.torture import alone, checks, record, runner, schedule, theseus, timeline
    from quorate.testing.torture.workloads import WORKLOADS

    if faults == "list":
        kinds = alone.FAULTS if store == ALONE else schedule.FAULTS | {schedule.THESEUS: theseus.DESCRIPTION}
        for name, description in kinds.items():
            click.echo(f"{name:14}{description}")
        return
    if faults != schedule.THESEUS or store == ALONE:
        # This raises an error for an unknown name before anything starts.
        (alone.parse_faults if store == ALONE else schedule.parse_faults)(faults)
        if replacements is not None:
            raise click.UsageError("--replacements applies only with --faults theseus")
    if stale_reads and store == ALONE:
        raise click.UsageError("--stale-reads needs nodes: PostgreSQL answers every read from the primary")
    names = [name for name in map(str.strip, workloads.split(",")) if name not in ("", "all")]
    unknown = [name for name in names if name not in WORKLOADS]
    if unknown:
        raise click.UsageError(f"unknown workload {unknown[0]!r}; expected one of {', '.join(WORKLOADS)}")
    for path in (history, picture):
        if path is not None and not path.absolute().parent.is_dir():
            raise click.UsageError(f"no such directory for {path}")
        if str(path) == "-":
            raise click.UsageError("cannot write to standard output ('-'), which gets the report: name a file")
    if picture is not None and picture.resolve() in [path.resolve() for path in (history, saved_history) if path]:
        raise click.UsageError(f"the picture would replace the history {picture}: choose another name")
    if saved_history is not None:
        events = record.read_history(saved_history)
    else:
        if seed is None:
            seed = secrets.randbelow(1 << 31)
        options = runner.Options(
            seed, minutes * 60, nodes, faults, tuple(names), stale_reads, history, store, replacements
        )
        events = _run(options, as_json)
    report = checks.judge(events)
    if picture is not None:
        picture.write_text(timeline.draw(events), encoding="utf-8")
    if as_json:
        print_json(report.document())
    else:
        _show(report, history or saved_history)
    ctx.exit(0 if report else 1)


def _run(options: Options, as_json: bool) -> list[dict[str, Any]]:
    from quorate.testing.torture import alone, host, runner, schedule, theseus

    run = alone.run if options.store == ALONE else theseus.run if options.faults == schedule.THESEUS else runner.run
    host.private_mounts()
    # Like Ctrl-C, SIGTERM must stop all processes of the run.
    signal.signal(signal.SIGTERM, exit_on_signal)
    err = console(stderr=True)
    if as_json or not err.is_terminal:
        if not as_json:
            click.echo(f"seed {options.seed}", err=True)
        return run(options)
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn(f"seed {options.seed}"),
        BarColumn(),
        TimeRemainingColumn(),
        TextColumn("{task.fields[text]}"),
    )
    with Progress(*columns, console=err, transient=True) as progress:
        task = progress.add_task("", total=None if options.replacements else options.seconds, text="starting")
        activities: list[str] = []

        def report(event: str, fields: dict[str, Any]) -> None:
            if event == "fault":
                activities.append(fields["kind"])
            elif event == "healed" and fields["kind"] in activities:
                activities.remove(fields["kind"])
            elif event == "phase":
                activities[:] = [fields["name"]]
            elif event == "turn":
                text = f"{fields['operations']:,} acknowledged  {', '.join(activities).replace('_', ' ')}"
                progress.update(task, completed=fields["seconds"], text=text)

        try:
            return run(options, report)
        except (NoQuorum, NodeFailed) as error:
            raise click.ClickException(f"the cluster did not start: {error}") from error


def _show(report: Report, history: Path | None) -> None:
    out = console()
    head = report.head
    loads = table(out, "workload", "claim", "operations", "ok", "failed", "unknown", "verdict", left=2)
    for load in report.loads:
        verdict = Text("broken", "red") if load["problems"] else Text("holds", "green")
        loads.add_row(
            load["name"], load["claim"].partition(":")[0], f"{load['operations']:,}", f"{load['ok']:,}",
            f"{load['fail']:,}", f"{load['unknown']:,}", verdict,
        )  # fmt: skip
    out.print(loads)
    faults = table(out, "fault", "times", "elections", "outage s", "longest", "recovery s", "longest")
    for fault in sorted(report.faults, key=lambda fault: str(fault["kind"])):
        faults.add_row(
            fault["kind"].replace("_", " "), str(fault["times"]), str(fault["elections"]),
            _seconds(fault["outage_median"]), _seconds(fault["outage_longest"]),
            _seconds(fault["recovery_median"]), _seconds(fault["recovery_longest"]),
        )  # fmt: skip
    if report.faults:
        out.print(faults)
    for kind, reason in sorted(report.skipped.items()):
        out.print(Text.assemble(("skipped: ", "yellow"), visible(f"{kind.replace('_', ' ')}: {reason}")))
    for kind, reason in sorted(report.instead.items()):
        out.print(Text.assemble(("otherwise: ", "yellow"), visible(f"{kind.replace('_', ' ')}: {reason}")))
    for problem in report.problems[:PROBLEMS_SHOWN]:
        out.print(Text.assemble(("broken: ", "red"), f"{problem.rule}: {problem.detail[:DETAIL_LENGTH_MAX]}"))
    if len(report.problems) > PROBLEMS_SHOWN:
        out.print(f"… and {len(report.problems) - PROBLEMS_SHOWN} more")
    converged = {True: "equal data on all nodes", False: "data differs between nodes", None: "nodes not compared"}[
        report.converged
    ]
    summary = f"seed {head.get('seed')}, {head.get('nodes')} nodes, {report.seconds:.0f} s, "
    summary += f"{report.leaders} leader changes, {converged}"
    if head.get("store") == ALONE:
        summary = f"seed {head.get('seed')}, PostgreSQL alone, {report.seconds:.0f} s"
    if report.refused:
        summary += f", {report.refused} damaged log(s) refused"
    if not report.whole:
        summary += ", interrupted"
    if history is not None:
        summary += f"; history: {history}"
    out.print(Text.assemble(("passed", "green") if report else ("failed", "red"), f": {summary}"))


def _seconds(value: float | None) -> str:
    return "–" if value is None else f"{value:.2f}"
