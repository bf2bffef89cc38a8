"""A run without nodes: PostgreSQL coordinates the clients and keeps the state of the workers.

The server has a standby, and every second client connects through PgBouncer if that is installed. Faults come one at a
time, in an order that the seed determines.

The standby is synchronous, unless all workloads are about exclusion alone. An asynchronous one loses acknowledged
commits when it is promoted, which the other workloads would rightly report.
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import random
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from quorate.errors import ConfigError, InvalidArgument, QuorateError, Unsupported
from quorate.testing.postgres import PgBouncer, PostgresPair
from quorate.testing.torture import host
from quorate.testing.torture.faults import disturb_holder
from quorate.testing.torture.load import TIMEOUTS, Load, Report, start_thread
from quorate.testing.torture.record import Record
from quorate.testing.torture.runner import Options
from quorate.testing.torture.workers import Workers
from quorate.testing.torture.workloads import NEED_WORKERS, WORKLOADS, Settings, User
from quorate.version import __version__

__all__ = ["FAULTS", "DatabaseFaults", "parse_faults", "run"]

FAULTS: Final[dict[str, str]] = {
    "database": "PostgreSQL is killed, stopped cleanly, or paused",
    "outage": "PostgreSQL is away for longer than every lease",
    "promotion": "a failover; with only the workloads locks and elections, to a standby that lacks the last commits",
    "read_only": "PostgreSQL refuses all writes",
    "full_disk": "PostgreSQL refuses new rows, as if its disk were full",
    "clock": "the server's wall clock jumps by an hour, forward or back",
    "connections": "all connections are ended, and only a few new ones are accepted",
    "snapshot": "a long transaction holds back vacuum",
    "holder": "a client that holds a lock is killed, or paused until its lease has expired",
    "worker": "a worker of an app is killed, stopped cleanly, or paused, also while it listens or sends",
}
"""Every kind of fault, with a description for users."""
MAX_LEASE: Final = 10.0
"""The default lease of recipes, which some workloads use."""
REST_SECONDS: Final = (2.0, 4.0)
SURVIVE_LOSS: Final = frozenset({"locks", "elections"})
"""The workloads whose claims hold even if acknowledged commits are lost."""

_FULL: Final = """
CREATE FUNCTION {schema}.refuse() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN RAISE 'No space left on device' USING ERRCODE = 'disk_full'; END $$;
CREATE TRIGGER refuse BEFORE INSERT ON {schema}.quorate_kv_history EXECUTE FUNCTION {schema}.refuse()
"""


def parse_faults(faults: str) -> tuple[str, ...]:
    """Return the kinds of a list, in the order of :data:`FAULTS`. Raises InvalidArgument for an unknown name."""
    names = {name.strip() for name in faults.split(",")} - {"", "none"}
    for name in sorted(names - {"all", *FAULTS}):
        raise InvalidArgument(f"unknown fault {name!r} for PostgreSQL alone: expected all, none, {', '.join(FAULTS)}")
    return tuple(kind for kind in FAULTS if names & {kind, "all"})


class DatabaseFaults:
    """Each kind of fault is a method, whose block lasts as long as the fault. ``url`` is that of a limited role."""

    def __init__(
        self,
        pair: PostgresPair,
        bouncer: PgBouncer | None,
        url: str,
        record: Record,
        workers: Workers | None,
        seed: int,
    ) -> None:
        self._pair = pair
        self._bouncer = bouncer
        self._url = url
        self._role = url.partition("schema=")[2].partition("&")[0]
        self._record = record
        self._workers = workers
        self._random = random.Random(f"{seed}/details")

    def _how(self) -> str:
        return self._random.choice(("kill", "stop", "pause"))

    @contextlib.contextmanager
    def database(self) -> Iterator[None]:
        how = self._how()
        getattr(self._pair.primary, how)()
        yield
        self._pair.primary.resume() if how == "pause" else self._pair.primary.restart()

    outage = database

    @contextlib.contextmanager
    def promotion(self) -> Iterator[None]:
        how = self._how()
        getattr(self._pair.standby if how == "stop" or not self._pair.is_synchronous else self._pair.primary, how)()
        yield
        if not self._pair.is_synchronous:
            self._pair.standby.kill()  # a paused one would still read what was sent to it
        self._pair.fail_over()
        if self._bouncer is not None:
            self._bouncer.follow(self._pair.primary)

    @contextlib.contextmanager
    def read_only(self) -> Iterator[None]:
        self._pair.primary.sql("ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()")
        yield
        self._pair.primary.sql("ALTER SYSTEM RESET default_transaction_read_only", "SELECT pg_reload_conf()")

    @contextlib.contextmanager
    def full_disk(self) -> Iterator[None]:
        self._record.add("instead", kind="full_disk", reason="a trigger raises the error of a full disk")
        self._pair.primary.sql(_FULL.format(schema=self._role))
        yield
        self._pair.primary.sql(
            f"DROP TRIGGER refuse ON {self._role}.quorate_kv_history", f"DROP FUNCTION {self._role}.refuse"
        )

    @contextlib.contextmanager
    def clock(self) -> Iterator[None]:
        host.set_clock(self._pair.primary.directory, self._random.choice((-3600, 3600)))
        yield
        host.set_clock(self._pair.primary.directory, 0)

    @contextlib.contextmanager
    def connections(self) -> Iterator[None]:
        self._pair.primary.sql(
            f"ALTER ROLE {self._role} CONNECTION LIMIT {self._random.choice((0, 3, 10))}",
            f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{self._role}'",
        )
        yield
        self._pair.primary.sql(f"ALTER ROLE {self._role} CONNECTION LIMIT -1")

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[None]:
        def hold() -> None:
            with contextlib.suppress(QuorateError):  # it is canceled
                self._pair.primary.sql("SELECT txid_current(), pg_sleep(3600)")

        thread = start_thread("long transaction", hold)
        yield
        while thread.is_alive():
            self._pair.primary.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
            thread.join(1.0)

    @contextlib.contextmanager
    def holder(self) -> Iterator[None]:
        with contextlib.ExitStack() as children:
            end = disturb_holder(self._url, self._record, children, kills=self._how() == "kill")
            yield
            end()

    @contextlib.contextmanager
    def worker(self) -> Iterator[None]:
        assert self._workers is not None, "a run without workers has no faults of this kind"
        end = self._workers.disturb(self._random.choice(self._workers.children), self._how())
        yield
        end()


def run(options: Options, report: Report = lambda event, fields: None) -> list[dict[str, Any]]:
    """Run PostgreSQL with clients and faults, and return the events of the record; see :func:`runner.run`."""
    from quorate.api.connect import connect

    if importlib.util.find_spec("asyncpg") is None:
        raise ConfigError("PostgreSQL needs asyncpg: pip install asyncpg")
    names = [name for name in WORKLOADS if not options.workloads or name in options.workloads]
    has_workers = not NEED_WORKERS.isdisjoint(names)
    missing = host.missing_tools([*parse_faults(options.faults), "worker"])
    if has_workers and "worker" in missing:
        raise ConfigError(f"these workloads cannot run: {missing['worker']}")
    kinds = [kind for kind in parse_faults(options.faults) if kind not in missing and (has_workers or kind != "worker")]
    head = {
        "version": __version__, **asdict(options), "nodes": 0, "history": None, "workloads": names, "kinds": kinds,
        "missing": missing,
    }  # fmt: skip
    with contextlib.ExitStack() as stack:
        for log in map(logging.getLogger, ("quorate.backends", "quorate.postgres")):  # each client warns of each fault
            stack.callback(log.setLevel, log.level)
            log.setLevel(logging.ERROR)
        record = stack.enter_context(Record(options.history, head))
        directory = Path(tempfile.mkdtemp(prefix="quorate-torture-"))
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        environment = host.fake_clock_environment(cache_seconds=1) if "clock" in kinds else {}
        pair = stack.enter_context(
            PostgresPair(
                {"max_connections": 400}, is_synchronous=not SURVIVE_LOSS.issuperset(names), environment=environment
            )
        )
        direct = f"{pair.primary.limited_url()}&max_lease={MAX_LEASE}"
        urls, bouncer = [pair.with_both_hosts(direct)], None
        try:
            bouncer = stack.enter_context(PgBouncer(pair.primary, pool_size=10))
            urls.append(bouncer.route(direct))
        except Unsupported as reason:
            record.add("skipped", kind="pgbouncer", reason=str(reason))
        stack.enter_context(connect(urls[0])).wait_ready(60.0)
        pair.catch_up()
        workers = stack.enter_context(Workers(urls[0], directory)) if has_workers else None
        settings = Settings(options.seed, url=urls[0], ledger=str(workers.ledger) if workers else "")
        workloads, users = [WORKLOADS[name](settings) for name in names], {}
        load = Load(record, report)
        load.begin_phase("load")
        for workload in workloads:
            for number in reversed(range(workload.users)):  # the first user also reads back
                timeout = TIMEOUTS[number % len(TIMEOUTS)]
                client = stack.enter_context(connect(urls[number % len(urls)], timeout=timeout))
                users[workload] = User(f"{workload.name} {number + 1}", client, record, options.seed)
                load.start_user(workload, users[workload])
        stack.callback(load.load_ends.set)
        stack.callback(lambda: pair.primary.resume())
        _cause_faults(load, DatabaseFaults(pair, bouncer, urls[0], record, workers, options.seed), kinds, options)
        load.begin_phase("healing")
        load.sleep(MAX_LEASE + REST_SECONDS[0] if kinds else 0.0)
        record.add("whole")
        load.load_ends.set()
        load.join_users()
        load.begin_phase("reading back the data")
        for workload in workloads:
            load.finish(workload, users[workload])
        load.begin_phase("done")
        return record.events


def _cause_faults(load: Load, faults: DatabaseFaults, kinds: list[str], options: Options) -> None:
    """Cause faults until the time is up. No kind comes twice before every kind has come once."""
    dice, record = random.Random(f"{options.seed}/schedule"), load.record
    end, number = record.now + options.seconds, 0
    deck: list[str] = []
    load.sleep(min(dice.uniform(*REST_SECONDS), options.seconds))
    while kinds and (record.now < end or not number):
        deck = deck or dice.sample(kinds, len(kinds))
        kind, number = deck.pop(), number + 1
        seconds = dice.uniform(0.1, 4.0) + (MAX_LEASE if kind in ("outage", "snapshot") else 0.0)
        load.report("fault", {"kind": kind})
        record.add("fault", number=number, kind=kind, node="postgres", planned=round(seconds, 3), details={})
        try:
            with getattr(faults, kind)():
                load.sleep(seconds)
        except QuorateError as error:
            record.add_error(kind, error)
        record.add("healed", number=number, kind=kind)
        load.report("healed", {"kind": kind})
        load.sleep(dice.uniform(*REST_SECONDS) + (MAX_LEASE if kind == "promotion" else 0.0))
    load.sleep(end - record.now)
