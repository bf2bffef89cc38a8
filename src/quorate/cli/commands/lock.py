"""``quorate lock NAME -- COMMAND`` and ``quorate elect NAME -- COMMAND``: run a command while holding a lock.

Both wait for the lock, show the current holder on a terminal, and let a supervisor process run the command and end it
in time. Without a command, both list the holder and the waiters. Options and exit codes are those of flock(1).
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import click

from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.cli import USAGE_ERRORS, visible
from quorate.cli.inputs.options import Seconds, combine, url_option
from quorate.cli.inputs.trailing_command import RunsCommand
from quorate.cli.output.formats import document, print_event, print_json, readable
from quorate.cli.output.tables import console, table
from quorate.cli.processes.holding import EX_TEMPFAIL, EX_UNAVAILABLE, Notifier, run_held
from quorate.cli.processes.signals import TERMINATING, exit_on_signal, handling
from quorate.cli.processes.supervisor import Supervisor
from quorate.client.flow import run, seconds
from quorate.client.keys import name_of
from quorate.client.urls import VARIABLE
from quorate.errors import InvalidArgument, NotHappened, QuorateError, Rejected, SessionLost
from quorate.recipes.inspection import Claim, claims
from quorate.recipes.options import lease_of

__all__ = ["elect", "lock"]


RUNS: Final = b".quorate/run/"
"""The prefix of the keys with the last start of each lock's COMMAND."""
FOREVER: Final = 999_999_999.0
LEASE: Final = 10.0
GRACE_SHARE: Final = 0.2
"""The default grace, as a share of the lease."""
GRACE_SHARE_MAX: Final = 0.5
"""The maximum grace, as a share of the lease. With more, TERM could be sent between two normal renewals."""
SHOW_SECONDS: Final = 0.5


class Unavailable(click.ClickException):
    """No node answers."""

    exit_code = EX_UNAVAILABLE


class Lost(click.ClickException):
    """It was had, or nearly."""

    exit_code = EX_TEMPFAIL


hold_options = combine(
    url_option,
    click.option(
        "-n", "--nb", "--nonblock", "nonblock", is_flag=True, help="Fail immediately if another process holds it."
    ),
    click.option(
        "-w", "--wait", "--timeout", "timeout", type=Seconds(), metavar="SECONDS",
        help="Give up after this many seconds.  [default: wait]",
    ),
    click.option(
        "-E", "--conflict-exit-code", type=click.IntRange(0, 255), default=1, show_default=True, metavar="N",
        help="Exit code if another process holds it.",
    ),
    click.option(
        "--lease", type=Seconds(), default=LEASE, show_default=True, metavar="SECONDS",
        help="Maximum time that others wait after this host has failed.",
    ),
    click.option(
        "--grace", type=Seconds(), metavar="SECONDS",
        help="Time between SIGTERM and SIGKILL, at most half of the lease.  [default: a fifth of the lease]",
    ),
    click.option("--json", "as_json", is_flag=True, help="Report events as JSON on standard error."),
)  # fmt: skip


class Taken:
    """An acquired lock or leadership: its token, remaining time and release."""

    def __init__(self, token: int, remaining: Callable[[], float], release: Callable[[], object]) -> None:
        self.token = token
        self.remaining = remaining
        self.release = release


Take = Callable[[Client, Notifier, float], "Taken | None"]


class Reporter:
    """What happens, for people or for programs; on standard error, because standard output is the command's."""

    def __init__(self, what: str, *, as_json: bool) -> None:
        self.what = what
        self.as_json = as_json
        self.is_terminal = sys.stderr.isatty()

    def tell(self, event: str, **fields: Any) -> None:
        """Report an event. On a terminal, only events that users cannot see otherwise are shown."""
        if self.as_json:
            print_event(event, err=True, **fields)
        elif event == "lost":
            click.echo(f"quorate: {self.what} was lost: {fields['reason']}", err=True)
        elif event == "failed":
            click.echo(f"quorate: {fields['command']}: {fields['reason']}", err=True)
        elif event == "stopped":
            click.echo(f"quorate: stopped; {self.what} stays held for at most {fields['lease']:g} s", err=True)
        elif event == "waiting" and self.is_terminal:
            holder = f", held by {fields['holder']}" if fields["holder"] else ""
            ahead = f"; {fields['ahead']} more waiting" if fields["ahead"] else ""
            click.echo(f"waiting for {self.what}{holder}{ahead}", err=True)
        elif event == "has run" and self.is_terminal:
            host = visible(fields["host"])
            click.echo(f"quorate: {self.what}: already ran on {host} {fields['seconds_ago']} s ago", err=True)
        elif event == "conflict" and self.is_terminal:
            holder = f"is held by {fields['holder']}" if fields["holder"] else "is not available"
            click.echo(f"quorate: {self.what} {holder}", err=True)


class Hold:
    """One call of either command, with a COMMAND to run."""

    def __init__(
        self,
        what: str,
        name: str,
        command: tuple[str, ...],
        take: Take,
        *,
        url: str | None,
        nonblock: bool,
        timeout: float | None,
        conflict_exit_code: int,
        lease: float,
        grace: float | None,
        as_json: bool,
        once_per: float | None = None,
    ) -> None:
        self.name = name
        self.once_per = None if once_per is None else seconds(once_per)
        self.command = command
        self.take = take
        self.url = url
        self.timeout = 0.0 if nonblock else FOREVER if timeout is None else seconds(timeout)
        self.conflict_exit_code = conflict_exit_code
        self.lease = lease
        name_of(os.fsencode(name), b"")  # check the name before connecting
        lease_of(lease)
        self.grace = lease * GRACE_SHARE if grace is None else seconds(grace)
        if self.grace > lease * GRACE_SHARE_MAX:
            raise InvalidArgument(
                f"invalid grace {self.grace:g} s: expected at most half of the lease ({lease:g} s), because the "
                "command must end before the lease does; choose a longer lease"
            )
        self.reporter = Reporter(what, as_json=as_json)
        self.what = what

    def run(self) -> int:
        """Run the whole command, and return its exit code."""
        with Supervisor() as supervisor, Notifier() as notifier:  # fork the supervisor before any thread starts
            try:
                # A signal interrupts the wait with an exception, which withdraws the request for the lock.
                with handling(TERMINATING, exit_on_signal, keep_ignored=True), connect(self.url) as client:
                    taken = self._wait(client, notifier)
                    if taken is None:
                        return self.conflict_exit_code
                    if self._has_run(client, taken):
                        self._release(taken, told=False)
                        return self.conflict_exit_code
                    code = self._run_command(supervisor, notifier, taken)
                    # The command may have continued for a moment without the lock.
                    return code if self._release(taken, told=code == EX_TEMPFAIL) else EX_TEMPFAIL
            except USAGE_ERRORS:
                raise
            except Rejected as error:
                raise click.UsageError(visible(str(error))) from error
            except SessionLost as error:
                raise Lost(visible(str(error))) from error
            except QuorateError as error:
                raise Unavailable(visible(str(error))) from error

    def _wait(self, client: Client, notifier: Notifier) -> Taken | None:
        # Find out whether a node answers before a possibly long wait.
        client.wait_ready(client._core.timeout)
        begin = time.monotonic()
        with self._shown(client):
            taken = self.take(client, notifier, self.timeout)
        if taken is None:
            self.reporter.tell("conflict", holder=_first(self._look(client)))
        else:
            self.reporter.tell("held", token=taken.token, waited=round(time.monotonic() - begin, 3))
        return taken

    def _has_run(self, client: Client, taken: Taken) -> bool:
        """Return whether COMMAND started less than ``once_per`` seconds ago on any host. If not, store its start."""
        if self.once_per is None:
            return False
        key, now = RUNS + os.fsencode(self.name), time.time()
        last = client.get(key)
        if last is not None:
            run: dict[str, Any] = json.loads(last.value)
            if abs(now - run["time"]) < self.once_per:
                self.reporter.tell("has run", host=run["host"], seconds_ago=round(now - run["time"]))
                return True
        note = json.dumps({"time": now, "host": socket.gethostname()}).encode()
        client.put(key, note, if_fence=(os.fsencode(self.name), taken.token))
        return False

    def _run_command(self, supervisor: Supervisor, notifier: Notifier, taken: Taken) -> int:
        environment = {"QUORATE_LOCK_NAME": self.name, "QUORATE_LOCK_TOKEN": str(taken.token)}
        url = self.url or os.environ.get(VARIABLE)
        if url:
            environment[VARIABLE] = url
        return run_held(
            supervisor, notifier, self.command, environment=environment, remaining=taken.remaining,
            lease=self.lease, grace=self.grace, tell=self.reporter.tell,
        )  # fmt: skip

    def _release(self, taken: Taken, *, told: bool) -> bool:
        """Release the lock. Return whether it was held until now. ``told``: its loss was already reported."""
        try:
            taken.release()
        except SessionLost as error:
            if not told:
                self.reporter.tell("lost", reason=str(error))
            return False
        except QuorateError as error:
            click.echo(
                f"quorate: cannot release {self.what}, which becomes free when its lease expires: {error}", err=True
            )
        return True

    @contextlib.contextmanager
    def _shown(self, client: Client) -> Iterator[None]:
        """Show the current holder during a longer wait, and each new one."""
        if not (self.reporter.is_terminal or self.reporter.as_json) or not self.timeout:
            yield
            return
        over = threading.Event()

        def show() -> None:
            before = None
            while not over.wait(SHOW_SECONDS):
                found = self._look(client)
                now = (_first(found), max(sum(each.waiting for each in found) - 1, 0))
                if now != before and not over.is_set():
                    self.reporter.tell("waiting", holder=now[0], ahead=now[1])
                before = now

        shower = threading.Thread(target=show, daemon=True)
        shower.start()
        try:
            yield
        finally:
            over.set()

    def _look(self, client: Client) -> list[Claim]:
        try:
            return _claims(client, self.name)
        except QuorateError:
            return []


def _claims(client: Client, name: str) -> list[Claim]:
    """Who holds and who waits, in the order in which they will be served."""
    core = client._core
    return run(claims(core, name_of(os.fsencode(name), core.prefix), core.timeout))


def _first(found: list[Claim]) -> str | None:
    return f"{_who(found[0])} since {_when(found[0])}" if found and not found[0].waiting else None


def _who(claim: Claim) -> str:
    return visible(claim.label) or f"session {claim.session}"


def _when(claim: Claim) -> str:
    return f"{claim.since.astimezone():%Y-%m-%d %H:%M:%S}"


@click.command(cls=RunsCommand)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@hold_options
@click.option(
    "--once-per", type=Seconds(0.0, min_open=True), metavar="SECONDS",
    help="Run COMMAND only if no host started it in the last SECONDS; for crontabs on several hosts.",
)  # fmt: skip
@click.option("--force-release", metavar="REASON", help="Release the lock of another holder, who is told the reason.")
def lock(
    name: str, command: tuple[str, ...], force_release: str | None, once_per: float | None, **options: Any
) -> None:
    """Run COMMAND while holding the lock NAME. Without a COMMAND, show who holds it and who waits.

    COMMAND finds the lock's token in QUORATE_LOCK_TOKEN, its name in QUORATE_LOCK_NAME and the cluster in QUORATE_URL.
    If the lock is lost, COMMAND gets SIGTERM and then SIGKILL, before anyone else can hold the lock. Signals are passed
    on to COMMAND. Background processes that it leaves behind are not protected.

    If cron runs COMMAND on several hosts, add --once-per: otherwise a host may start it after another has finished.

    Exit codes: the one of COMMAND; 126 it cannot be executed; 127 it does not exist; 128+N signal N ended it; 1 another
    process holds the lock, or COMMAND ran recently (--once-per); 2 wrong call; 69 no node answers; 75 the lock was
    lost, and COMMAND was ended.
    """

    def take(client: Client, notifier: Notifier, timeout: float) -> Taken | None:
        made = client.lock(os.fsencode(name), lease=options["lease"], timeout=timeout, on_lost=notifier.notify)
        return Taken(made.token, lambda: made.remaining, made.release) if made.acquire() else None

    if force_release is not None:
        if command:
            raise click.UsageError(
                "--force-release cannot be combined with COMMAND: it releases the lock of another holder"
            )
        with connect(options["url"]) as client:
            client.lock(os.fsencode(name)).force_release(force_release)
    elif command:
        hold = Hold(f"the lock '{visible(name)}'", name, command, take, once_per=once_per, **options)
        raise SystemExit(hold.run())
    else:
        _show(name, options)


@click.command(cls=RunsCommand)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@hold_options
@click.option("--value", metavar="TEXT", help="Value that others can read.  [default: host name and process]")
def elect(name: str, command: tuple[str, ...], value: str | None, **options: Any) -> None:
    """Run COMMAND while leading the election NAME. Without a COMMAND, show who leads and who waits.

    Use it for a service that must run on exactly one host: start it on every host, with a supervisor that restarts it.
    Everything else is as for `quorate lock`, including the exit codes.
    """
    mine = os.fsencode(f"{socket.gethostname()}:{os.getpid()}" if value is None else value)

    def take(client: Client, notifier: Notifier, timeout: float) -> Taken | None:
        election = client.election(os.fsencode(name), lease=options["lease"], on_lost=notifier.notify)
        try:
            term = election.campaign(mine, timeout=timeout)
        except NotHappened as error:
            if type(error) is NotHappened:  # another process leads
                return None
            raise
        return Taken(term.token, lambda: term.remaining, term.resign)

    if command:
        raise SystemExit(Hold(f"the leadership of '{visible(name)}'", name, command, take, **options).run())
    _show(name, options)


def _show(name: str, options: dict[str, Any]) -> None:
    """Who holds it and who waits."""
    with connect(options["url"]) as client:
        found = _claims(client, name)
    if options["as_json"]:
        print_json(
            {
                "holders": [_described(each) for each in found if not each.waiting],
                "waiters": [_described(each) for each in found if each.waiting],
            }
        )
        return
    if not found:
        click.echo("not held by anyone")
        return
    columns = ["", "who", "value"] if any(each.value for each in found) else ["", "who"]
    out = console()
    rows = table(out, *columns, "token", "since", left=len(columns))
    for each in found:
        value = [readable(each.value[:60])] if "value" in columns else []
        rows.add_row("waits" if each.waiting else "holds", _who(each), *value, str(each.token or ""), _when(each))
    out.print(rows)


def _described(claim: Claim) -> dict[str, Any]:
    value = document(value=claim.value) if claim.value else {}
    token = {} if claim.waiting else {"token": claim.token}
    return {"who": claim.label, "session": claim.session, **token, "since": claim.since.timestamp(), **value}
