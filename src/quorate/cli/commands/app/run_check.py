"""``quorate app runs check``: replay the open runs against code before it is deployed.

The replays run in a second thread, so that this one can name a ``run`` that blocks or loops, and can react to Ctrl-C.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli import visible
from quorate.cli.commands.app.admin import connect_admin, print_value, store_option
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import Seconds
from quorate.cli.output.formats import counted
from quorate.cli.output.progress import show_progress

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.run_check import CheckReport, RunCheck

__all__ = ["check"]

TICK_SECONDS: Final = 0.1
UNCHECKED: Final = 3
"""The exit code if no run is known to be stuck, but some could not be checked."""
_HEADINGS: Final = {
    "becomes_stuck": "would become stuck",
    "stays_stuck": "stuck already, and would stay stuck",
    "undeclared": "would have no code",
    "unchecked": "not checked",
    "stuck_but_matches": "stuck already, but this code matches the journal",
    "ignored": "would ignore a stored value",
}


@click.command()
@click.argument("program", metavar="MODULE:APP")
@click.option(
    "--replay-timeout", type=Seconds(min=0, min_open=True), default=10.0, show_default=True, metavar="SECONDS",
    help="How long the code of one run may block before the command fails.",
)  # fmt: skip
@store_option
@client_options
def check(program: str, replay_timeout: float, store: str, as_json: bool, **target: Any) -> None:
    """Find the open runs that this code would leave stuck.

    The command replays their journals. It runs no step and no lifespan, and writes nothing. It also reports the unread
    signals and the stored fields that this code would ignore.

    Exit codes: 1 if a run would be stuck, 3 if some could not be checked, and otherwise 0.
    """
    from quorate.app.admin.run_check import RunCheck
    from quorate.app.admin.run_reader import open_runs
    from quorate.app.admin.runs import to_document
    from quorate.app.workflows.replay.program import programs_of
    from quorate.cli.commands.app.loading import load

    async def replay_all() -> CheckReport:
        async with connect_admin(app.name, **target) as admin, open_runs(admin, store) as runs:
            return await run_check.run(runs)

    with contextlib.redirect_stdout(sys.stderr):  # the program may print
        app = load(program)
        workflows = programs_of(app.definitions)
        for workflow in workflows:
            workflow.check_types()
        run_check = RunCheck(workflows, app.definitions)
        report = _watch(replay_all, run_check, replay_timeout)
    if as_json:
        print_value(to_document(report))
    else:
        _print_report(report)
    if report.would_be_stuck or report.unchecked:
        raise click.exceptions.Exit(1 if report.would_be_stuck else UNCHECKED)


def _watch(work: Callable[[], Coroutine[Any, Any, CheckReport]], run_check: RunCheck, seconds: float) -> CheckReport:
    """Return the result of a check, and show its progress. Fails if a replay blocks its event loop for ``seconds``."""
    result: concurrent.futures.Future[CheckReport] = concurrent.futures.Future()
    silent_ticks = 0  # a clock would also count the time for which the whole process was paused

    def beat() -> None:
        nonlocal silent_ticks
        silent_ticks = 0
        asyncio.get_running_loop().call_later(TICK_SECONDS, beat)

    async def work_and_beat() -> CheckReport:
        beat()
        return await work()

    def run() -> None:
        try:
            result.set_result(asyncio.run(work_and_beat()))
        except BaseException as error:
            result.set_exception(error)

    # The context has the decimal settings that the program has made when it was imported.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(run,), name="replays", daemon=True)
    thread.start()
    with show_progress() as show:
        while not concurrent.futures.wait([result], TICK_SECONDS).done:
            silent_ticks += 1
            show(f"checked {counted(run_check.open_runs, 'open run')} so far")
            if silent_ticks > seconds / TICK_SECONDS + 1:
                _fail_if_replaying(run_check, thread, seconds)
    return result.result()


def _fail_if_replaying(run_check: RunCheck, thread: threading.Thread, seconds: float) -> None:
    from quorate.app.runtime._stacks import copy_stack

    checker, stack = run_check.checker, copy_stack(thread.ident or 0)
    if checker is not None and stack and (id := checker.replaying) is not None:
        program = checker.program
        line = program.line_in(stack)
        text = (
            f"the replay of {program.name} {id!r} has blocked for {seconds:g} s at "
            f"{line or program.first_line}, so the check has stopped. It would block a worker too: "
            "end the loop, or move the work into a @q.step"
        )
        raise click.ClickException(visible(text))


def _print_report(report: CheckReport) -> None:
    for group in report.groups:
        place = f" at {group.line}" if group.line else ""
        more = f" and {group.count - len(group.ids):,} more" if group.count > len(group.ids) else ""
        click.echo(visible(f"{_HEADINGS[group.outcome]}: {counted(group.count, 'run')} of {group.workflow}{place}"))
        click.echo(visible(f"  {group.reason}"))
        click.echo(visible(f"  ids: {', '.join(group.ids)}{more}") + "\n")
    unchecked = f", and {report.unchecked:,} could not be checked" if report.unchecked else ""
    ignoring = f"; {report.would_ignore:,} would ignore a stored value" if report.would_ignore else ""
    click.echo(f"{report.would_be_stuck:,} of {counted(report.open, 'open run')} would be stuck{unchecked}{ignoring}")
