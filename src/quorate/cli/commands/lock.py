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
from typing import Any, Final, NamedTuple

import click

from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.cli import USAGE_ERRORS, visible
from quorate.cli.inputs.connection import url_option
from quorate.cli.inputs.options import Seconds, combine
from quorate.cli.inputs.trailing_command import TrailingCommand
from quorate.cli.output.formats import document, print_event, print_json, readable
from quorate.cli.output.tables import console, table
from quorate.cli.processes.holding import EX_TEMPFAIL, EX_UNAVAILABLE, Notifier, run_held
from quorate.cli.processes.signals import TERMINATING, exit_on_signal, handling
from quorate.cli.processes.supervisor import Supervisor
from quorate.client.flow import run, seconds
from quorate.client.keys import name_of
from quorate.client.urls import VARIABLE
from quorate.errors import InvalidArgument, LockBusy, NotHappened, QuorateError, Rejected, SessionLost
from quorate.recipes.endless import LONG_SECONDS, wait_limit
from quorate.recipes.inspection import CLAIMS_MAX, LISTED_MAX, Claim, claims
from quorate.recipes.options import lease_of

__all__ = ["elect", "lock"]


LAST_RUN_PREFIX: Final = b".quorate/run/"
"""The prefix of the keys that record when each lock's COMMAND last started."""
LEASE_SECONDS: Final = 10.0
GRACE_FRACTION: Final = 0.2
"""The default grace, as a fraction of the lease."""
GRACE_FRACTION_MAX: Final = 0.5
"""The maximum grace, as a fraction of the lease. With more, TERM could be sent between two normal renewals."""
POLL_SECONDS: Final = 0.5


class Unavailable(click.ClickException):
    """No node answers."""

    exit_code = EX_UNAVAILABLE


class Lost(click.ClickException):
    """The session was lost while waiting for the lock or holding it."""

    exit_code = EX_TEMPFAIL


lock_options = combine(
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
        "--lease", type=Seconds(), default=LEASE_SECONDS, show_default=True, metavar="SECONDS",
        help="Maximum time that others wait after this host has failed.",
    ),
    click.option("--full-lease", is_flag=True, help="If this process is killed, let others wait for the whole lease."),
    click.option(
        "--grace", type=Seconds(), metavar="SECONDS",
        help="Time between SIGTERM and SIGKILL, at most half of the lease.  [default: a fifth of the lease]",
    ),
    click.option("--json", "as_json", is_flag=True, help="Report events as JSON on standard error."),
)  # fmt: skip


class Held(NamedTuple):
    """An acquired lock or leadership."""

    token: int
    remaining: Callable[[], float]
    release: Callable[[], object]


Acquire = Callable[[Client, Notifier, float], Held | None]


class Reporter:
    """Reports events as text or JSON. It uses standard error, because standard output belongs to COMMAND."""

    def __init__(self, subject: str, *, as_json: bool) -> None:
        self.subject = subject
        self.as_json = as_json
        self.is_terminal = sys.stderr.isatty()

    def report(self, event: str, **fields: Any) -> None:
        """Report an event. On a terminal, only events that users cannot see otherwise are shown."""
        if self.as_json:
            print_event(event, err=True, **fields)
        elif event == "lost":
            click.echo(f"quorate: {self.subject} was lost: {fields['reason']}", err=True)
        elif event == "failed":
            click.echo(f"quorate: {fields['command']}: {fields['reason']}", err=True)
        elif event == "stopped":
            click.echo(f"quorate: stopped; {self.subject} stays held for at most {fields['lease']:g} s", err=True)
        elif event == "waiting" and self.is_terminal:
            holder = f", held by {fields['holder']}" if fields["holder"] else ""
            ahead = f"; {fields['ahead']} more waiting" if fields["ahead"] else ""
            click.echo(f"waiting for {self.subject}{holder}{ahead}", err=True)
        elif event == "has run" and self.is_terminal:
            host = visible(fields["host"])
            click.echo(f"quorate: {self.subject}: already ran on {host} {fields['seconds_ago']} s ago", err=True)
        elif event == "conflict" and self.is_terminal:
            holder = f"is held by {fields['holder']}" if fields["holder"] else "is not available"
            click.echo(f"quorate: {self.subject} {holder}", err=True)


class LockedRun:
    """One run of ``lock`` or ``elect`` with a COMMAND."""

    def __init__(
        self,
        subject: str,
        name: str,
        command: tuple[str, ...],
        acquire: Acquire,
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
        self.acquire = acquire
        self.url = url
        self.timeout = 0.0 if nonblock else LONG_SECONDS if timeout is None else wait_limit(timeout)
        self.conflict_exit_code = conflict_exit_code
        self.lease = lease
        name_of(os.fsencode(name), b"")  # check the name before connecting
        lease_of(lease)
        self.grace = lease * GRACE_FRACTION if grace is None else seconds(grace)
        if self.grace > lease * GRACE_FRACTION_MAX:
            raise InvalidArgument(
                f"invalid grace {self.grace:g} s: expected at most half of the lease ({lease:g} s), because the "
                "command must end before the lease does; choose a longer lease"
            )
        self.reporter = Reporter(subject, as_json=as_json)
        self.subject = subject

    def run(self) -> int:
        """Acquire the lock, run COMMAND, release the lock, and return the exit code."""
        with Supervisor() as supervisor, Notifier() as notifier:  # fork the supervisor before any thread starts
            try:
                # A signal interrupts the wait with an exception, which withdraws the request for the lock.
                with handling(TERMINATING, exit_on_signal, keep_ignored=True), connect(self.url) as client:
                    held = self._wait(client, notifier)
                    if held is None:
                        return self.conflict_exit_code
                    if self._ran_recently(client, held):
                        self._release(held, is_reported=False)
                        return self.conflict_exit_code
                    code = self._run_command(supervisor, notifier, held)
                    # The command may have continued for a moment without the lock.
                    return code if self._release(held, is_reported=code == EX_TEMPFAIL) else EX_TEMPFAIL
            except USAGE_ERRORS:
                raise
            except Rejected as error:
                raise click.UsageError(visible(str(error))) from error
            except SessionLost as error:
                raise Lost(visible(str(error))) from error
            except QuorateError as error:
                raise Unavailable(visible(str(error))) from error

    def _wait(self, client: Client, notifier: Notifier) -> Held | None:
        # Find out whether a node answers before a possibly long wait.
        client.wait_ready(client._core.timeout)
        started = time.monotonic()
        with self._showing_holder(client):
            held = self.acquire(client, notifier, self.timeout)
        if held is None:
            self.reporter.report("conflict", holder=_describe_holder(self._claims_or_empty(client)))
        else:
            self.reporter.report("held", token=held.token, waited=round(time.monotonic() - started, 3))
        return held

    def _ran_recently(self, client: Client, held: Held) -> bool:
        """Return whether COMMAND started less than ``once_per`` seconds ago on any host. If not, store its start."""
        if self.once_per is None:
            return False
        key, now = LAST_RUN_PREFIX + os.fsencode(self.name), time.time()
        last = client.get(key)
        if last is not None:
            last_run: dict[str, Any] = json.loads(last.value)
            if abs(now - last_run["time"]) < self.once_per:
                self.reporter.report("has run", host=last_run["host"], seconds_ago=round(now - last_run["time"]))
                return True
        record = json.dumps({"time": now, "host": socket.gethostname()}).encode()
        client.put(key, record, if_fence=(os.fsencode(self.name), held.token))
        return False

    def _run_command(self, supervisor: Supervisor, notifier: Notifier, held: Held) -> int:
        environment = {"QUORATE_LOCK_NAME": self.name, "QUORATE_LOCK_TOKEN": str(held.token)}
        url = self.url or os.environ.get(VARIABLE)
        if url:
            environment[VARIABLE] = url
        return run_held(
            supervisor, notifier, self.command, environment=environment, remaining=held.remaining,
            lease=self.lease, grace=self.grace, report=self.reporter.report,
        )  # fmt: skip

    def _release(self, held: Held, *, is_reported: bool) -> bool:
        """Release the lock and return whether it was still held. Report a loss unless ``is_reported``."""
        try:
            held.release()
        except SessionLost as error:
            if not is_reported:
                self.reporter.report("lost", reason=str(error))
            return False
        except QuorateError as error:
            click.echo(
                f"quorate: cannot release {self.subject}, which becomes free when its lease expires: {error}", err=True
            )
        return True

    @contextlib.contextmanager
    def _showing_holder(self, client: Client) -> Iterator[None]:
        """During a long wait, report the current holder and each new one."""
        if not (self.reporter.is_terminal or self.reporter.as_json) or not self.timeout:
            yield
            return
        done = threading.Event()

        def show() -> None:
            previous = None
            while not done.wait(POLL_SECONDS):
                queue = self._claims_or_empty(client)
                state = (_describe_holder(queue), max(sum(claim.waiting for claim in queue) - 1, 0))
                if state != previous and not done.is_set():
                    self.reporter.report("waiting", holder=state[0], ahead=state[1])
                previous = state

        threading.Thread(target=show, daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def _claims_or_empty(self, client: Client) -> list[Claim]:
        try:
            return _claims(client, self.name)
        except QuorateError:
            return []


def _claims(client: Client, name: str, limit: int = CLAIMS_MAX) -> list[Claim]:
    """Return the holders and waiters, in the order in which they are served."""
    core = client._core
    return run(claims(core, name_of(os.fsencode(name), core.prefix), core.timeout, limit))


def _describe_holder(queue: list[Claim]) -> str | None:
    return f"{_owner(queue[0])} since {_since(queue[0])}" if queue and not queue[0].waiting else None


def _owner(claim: Claim) -> str:
    owner = visible(claim.label) or f"session {claim.session}"
    return f"{owner} (full lease)" if claim.full_lease else owner


def _since(claim: Claim) -> str:
    return f"{claim.since.astimezone():%Y-%m-%d %H:%M:%S}"


@click.command(cls=TrailingCommand)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@lock_options
@click.option(
    "--once-per", type=Seconds(0.0, min_open=True), metavar="SECONDS",
    help="Run COMMAND only if no host started it in the last SECONDS; for crontabs on several hosts.",
)  # fmt: skip
@click.option(
    "--force-release",
    metavar="REASON",
    help="Release another holder's lock at once, even a full lease. The holder is told the reason.",
)
def lock(
    name: str,
    command: tuple[str, ...],
    force_release: str | None,
    once_per: float | None,
    full_lease: bool,
    **options: Any,
) -> None:
    """Run COMMAND while holding the lock NAME. Without a COMMAND, list the holder and the waiters.

    COMMAND gets the lock's token in QUORATE_LOCK_TOKEN, its name in QUORATE_LOCK_NAME and the cluster in QUORATE_URL.
    If the lock is lost, COMMAND gets SIGTERM and then SIGKILL before anyone else can acquire it. Signals are forwarded
    to COMMAND. Background processes that it leaves behind are not protected.

    If cron runs COMMAND on several hosts, add --once-per. Otherwise one host may start it after another has finished.

    Exit codes: that of COMMAND; 126 COMMAND cannot be executed; 127 it does not exist; 128+N signal N killed it; 1
    another process holds the lock, or COMMAND ran recently (--once-per); 2 usage error; 69 no node answers; 75 the lock
    was lost, and COMMAND was terminated.
    """

    def acquire(client: Client, notifier: Notifier, timeout: float) -> Held | None:
        handle = client.lock(
            os.fsencode(name), lease=options["lease"], timeout=timeout, on_lost=notifier.notify, full_lease=full_lease
        )
        return Held(handle.token, lambda: handle.remaining, handle.release) if handle.acquire() else None

    if force_release is not None:
        if command:
            raise click.UsageError(
                "--force-release cannot be combined with COMMAND: it releases the lock of another holder"
            )
        with connect(options["url"]) as client:
            client.lock(os.fsencode(name)).force_release(force_release)
    elif command:
        locked_run = LockedRun(f"the lock '{visible(name)}'", name, command, acquire, once_per=once_per, **options)
        raise SystemExit(locked_run.run())
    else:
        _show_claims(name, options)


@click.command(cls=TrailingCommand)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@lock_options
@click.option("--value", metavar="TEXT", help="Value that others can read.  [default: host name and process]")
def elect(name: str, command: tuple[str, ...], value: str | None, full_lease: bool, **options: Any) -> None:
    """Run COMMAND while leading the election NAME. Without a COMMAND, list the leader and the candidates.

    Use it for a service that must run on exactly one host: start it on every host, with a supervisor that restarts it.
    Everything else works as in `quorate lock`, including the exit codes.
    """
    candidate = os.fsencode(f"{socket.gethostname()}:{os.getpid()}" if value is None else value)

    def acquire(client: Client, notifier: Notifier, timeout: float) -> Held | None:
        election = client.election(
            os.fsencode(name), lease=options["lease"], on_lost=notifier.notify, full_lease=full_lease
        )
        try:
            term = election.campaign(candidate, timeout=timeout)
        except NotHappened as error:
            if type(error) in (LockBusy, NotHappened):  # no outage, so the campaign can be repeated
                return None
            raise
        return Held(term.token, lambda: term.remaining, term.resign)

    if command:
        raise SystemExit(LockedRun(f"the leadership of '{visible(name)}'", name, command, acquire, **options).run())
    _show_claims(name, options)


def _show_claims(name: str, options: dict[str, Any]) -> None:
    """Print the holders and waiters."""
    with connect(options["url"]) as client:
        queue = _claims(client, name, LISTED_MAX)
    if options["as_json"]:
        print_json(
            {
                "holders": [_claim_json(claim) for claim in queue if not claim.waiting],
                "waiters": [_claim_json(claim) for claim in queue if claim.waiting],
            }
        )
        return
    if not queue:
        click.echo("not held by anyone")
        return
    columns = ["", "who", "value"] if any(claim.value for claim in queue) else ["", "who"]
    out = console()
    rows = table(out, *columns, "token", "since", left=len(columns))
    for claim in queue:
        value = [readable(claim.value[:60])] if "value" in columns else []
        rows.add_row(
            "waits" if claim.waiting else "holds", _owner(claim), *value, str(claim.token or ""), _since(claim)
        )
    out.print(rows)


def _claim_json(claim: Claim) -> dict[str, Any]:
    value = document(value=claim.value) if claim.value else {}
    token = {} if claim.waiting else {"token": claim.token}
    lease = {"full_lease": True} if claim.full_lease else {}
    return {"who": claim.label, "session": claim.session, **token, "since": claim.since.timestamp(), **value, **lease}
