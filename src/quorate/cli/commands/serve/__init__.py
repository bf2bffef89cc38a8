"""``quorate serve``: one node of a cluster as a process of its own, until it is told to stop.

Reads settings, starts the node, tells systemd, HTTP and the log what becomes of it. What a node is, is below.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import os
import resource
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli.commands.serve.systemd import Notifier
from quorate.cli.inputs.settings import MembersOption, PathOption, RaftOption, misspelt, raft_config, read_file, setting
from quorate.cli.inputs.text import words
from quorate.cli.output.logs import begin
from quorate.cli.processes.parent import ParentWatch, die_with_parent
from quorate.cli.processes.signals import Signals
from quorate.config import RaftConfig
from quorate.errors import ConfigError, NoQuorum, QuorateError
from quorate.node.membership import first_members
from quorate.node.metrics import metrics_available
from quorate.node.node import NativeNode
from quorate.storage.directory import Identity
from quorate.version import __version__

if TYPE_CHECKING:
    from quorate.node.health import Health

__all__ = ["serve"]

LOOK_SECONDS: Final = 0.5
"""How often the node is looked at. One look costs a resting node as much as a few heartbeats."""
DESCRIPTORS_SPARE: Final = 1024
"""Descriptors for all but clients: members, the log, snapshots."""
LEADERLESS_SECONDS: Final = 5.0
"""So long without a leader is worth a warning."""
REMINDER_SECONDS: Final = 60.0
"""How often the error about an invalid secret file is repeated."""

FILE_SETTINGS: Final = {
    "name": str,
    "join": str,
    "listen": str,
    "max_clients": int,
    "data_dir": str,
    "durability": str,
    "secret": str,
    "insecure": bool,
    "http": str,
    "log_level": str,
    "log_format": str,
}


def _load(ctx: click.Context, param: click.Parameter, value: Path | None) -> None:
    if value is not None:
        ctx.default_map = {**(ctx.default_map or {}), **read_file(value, FILE_SETTINGS)}


@click.command()
@setting(
    "--config", type=PathOption(exists=True, dir_okay=False), is_eager=True,
    expose_value=False, callback=_load, metavar="FILE", help="TOML file with these settings.",
)  # fmt: skip
@setting("--name", required=True, help="Name of this node.")
@setting(
    "--members", type=MembersOption(), metavar="A=HOST:PORT,…",
    help="All members at the first start, this node included; the same on each node.  [default: this node alone]",
)  # fmt: skip
@setting(
    "--join", metavar="ADDRESS,…",
    help="Use instead of --members: addresses of a running cluster that this node will be added to.",
)  # fmt: skip
@setting(
    "--listen", metavar="ADDRESS",
    help="host:port, [IPv6]:port or unix:/path.  [default: this node's address in --members]",
)  # fmt: skip
@setting("--data-dir", type=PathOption(), help="Directory for the data.")
@setting(
    "--durability", type=click.Choice(["fsync", "memory"], case_sensitive=False), default="fsync",
    show_default=True, help="memory stores nothing on disk.",
)  # fmt: skip
@setting(
    "--secret", type=PathOption(dir_okay=False), metavar="FILE",
    help="File with the secret of the cluster (quorate secret new FILE), the same on each node.",
)  # fmt: skip
@setting("--insecure", is_flag=True, help="Accept connections without a secret, also from other hosts.")
@setting(
    "--max-clients", type=click.IntRange(0, 65536), default=4096, show_default=True,
    help="Maximum number of client connections.",
)  # fmt: skip
@setting("--http", metavar="ADDRESS", help="Serve /live, /ready and /metrics at this address.")
@setting(
    "--raft", type=RaftOption(), multiple=True,
    help="Raft setting, such as heartbeat_ms=100. Can be repeated.",
)  # fmt: skip
@setting(
    "--log-level", type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    default="info", show_default=True,
)  # fmt: skip
@setting(
    "--log-format", type=click.Choice(["text", "json"], case_sensitive=False), default="text",
    show_default=True, help="Log as key=value lines or as JSON, on standard error.",
)  # fmt: skip
@click.option("--attend", type=(int, int), hidden=True, help="Descriptor and process of `quorate up`.")
def serve(
    name: str,
    members: dict[str, str] | None,
    join: str | None,
    listen: str | None,
    data_dir: Path | None,
    durability: str,
    secret: Path | None,
    insecure: bool,
    max_clients: int,
    http: str | None,
    raft: tuple[tuple[str, Any], ...],
    log_level: str,
    log_format: str,
    attend: tuple[int, int] | None,
) -> None:
    """Run one node until SIGTERM or SIGINT.

    Each setting comes from its flag, then from its environment variable (QUORATE_NAME, QUORATE_MEMBERS,
    QUORATE_DATA_DIR, …), then from the TOML file of --config.

    Exit codes: 0 after a signal; 1 the node failed, and the last line says why; 2 a setting is invalid.
    """
    if attend is not None:
        die_with_parent(attend[1])
    log = begin(sys.stderr, level=log_level, form=log_format)
    for variable, known in misspelt(click.get_current_context().command):
        log.warning(f"unknown environment variable {variable} is ignored; did you mean {known}?")
    node = make_node(
        name, members, join, listen=listen, data_dir=data_dir, durability=durability, secret=secret,
        insecure=insecure, max_clients=max_clients, config=raft_config(raft),
    )  # fmt: skip
    raise_descriptor_limit(2 * max_clients + DESCRIPTORS_SPARE)  # a client may take two
    with Signals() as signals, contextlib.ExitStack() as parts:
        started = threading.Event()
        if http is not None:
            # Before the node starts: reading much data may take longer than an orchestrator waits for a sign of life.
            parts.enter_context(_health(http, node, started))
            if not metrics_available():
                log.warning("/metrics needs prometheus-client: pip install prometheus-client")
        with explained(data_dir):
            parts.enter_context(node)
        started.set()
        if attend is not None:
            ParentWatch(
                attend[0], status=node.status, barrier=lambda seconds: node.barrier(timeout=seconds), stop=signals.wake
            )
        code = Watch(node, log, Notifier(), secret).run(signals)
    raise SystemExit(code)


def _health(address: str, node: NativeNode, started: threading.Event) -> Health:
    def ready(seconds: float) -> None:
        if not started.is_set():
            raise NoQuorum("the node is starting")
        node.wait_ready(timeout=seconds)

    from quorate.node.health import Health  # its HTTP server would take a third of the start of every node

    return Health(
        address,
        live=lambda: node.running or not started.is_set(),
        ready=ready,
        status=node.status,
    )


def raise_descriptor_limit(wanted: int) -> None:
    """Let this process open that many files and sockets, as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < most:
        with contextlib.suppress(OSError, ValueError):  # some systems allow less than they say
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


def make_node(
    name: str,
    members: Mapping[str, str] | None,
    join: str | None,
    *,
    listen: str | None,
    data_dir: Path | None,
    durability: str,
    secret: Path | None = None,
    insecure: bool,
    max_clients: int,
    config: RaftConfig,
) -> NativeNode:
    """The node that these settings describe. Raises ConfigError that says which setting to change."""
    identity = Identity.of(data_dir)
    if identity is not None and members is not None:
        join = None  # both are for the first start
    if join and members is not None:
        raise ConfigError("use either --members (all nodes of a new cluster) or --join (a running cluster), not both")
    if join and listen is None:
        raise ConfigError("--join needs --listen HOST:PORT, where the other members reach this node")
    if join:
        own, numbered = None if identity is None else identity.node, dict[int, tuple[str, str]]()
    else:
        own, numbered = first_members(name, _named(name, members, listen, is_new=identity is None), identity)
    if durability == "fsync" and data_dir is None:
        raise ConfigError("no data directory; set --data-dir DIR, or --durability memory to store nothing")
    if durability == "memory" and data_dir is not None:
        raise ConfigError("--data-dir has no effect with --durability memory, which stores nothing; omit one of them")
    return NativeNode(
        name,
        own,
        numbered,
        join=words(join or ""),
        data_dir=data_dir,
        durability="memory" if durability == "memory" else "fsync",
        listen=listen or "",
        config=config,
        secret=secret,
        insecure=insecure,
        max_clients=max_clients,
    )


def _named(name: str, members: Mapping[str, str] | None, listen: str | None, *, is_new: bool) -> Mapping[str, str]:
    """The members, this node too. After the first start the list may lack it, if it says where it listens."""
    if members is None:
        if listen is None:
            raise ConfigError(
                "no address; set --members NAME=HOST:PORT,… (all nodes), or --listen HOST:PORT for a single node"
            )
        return {name: listen}
    if name in members:
        return members
    if is_new or listen is None:
        raise ConfigError(
            f"node {name!r} is not one of the members {', '.join(sorted(members))}; set --name to one of them, or "
            f"add {name}=HOST:PORT to --members on every node; to join a running cluster, use --join"
        )
    return {**members, name: listen}


@contextlib.contextmanager
def explained(data_dir: Path | None) -> Iterator[None]:
    """An error of the system about the data directory, with what to do about it."""
    try:
        yield
    except OSError as error:
        where = error.filename or data_dir
        advice = {
            errno.EACCES: "make it accessible to the user that runs quorate, or choose another --data-dir",
            errno.EPERM: "make it accessible to the user that runs quorate, or choose another --data-dir",
            errno.EROFS: "the file system is read-only; choose another --data-dir",
            errno.ENOTDIR: "a file has this name; choose another --data-dir",
            errno.EEXIST: "a file has this name; choose another --data-dir",
            errno.ENOSPC: "free some disk space, then start again",
        }.get(error.errno or 0)
        if advice is None:
            raise
        raise ConfigError(f"{where}: {error.strerror}; {advice}") from error


class Watch:
    """Looks at a running node a few times a second and says what changed; says nothing while nothing does.

    The node itself logs invalid requests of clients and unknown peers.
    """

    def __init__(self, node: NativeNode, log: logging.Logger, notifier: Notifier, secret: Path | None = None) -> None:
        self.node = node
        self.secret = secret
        self.secret_seen = self.secret_state()
        self.secret_reminder_at = math.inf
        self.log = log
        self.notifier = notifier
        self.leadership: tuple[Any, ...] = ()
        self.leaderless_since: float | None = time.monotonic()
        self.warned = False
        self.full = False

    def say(self, level: int, words: str, **fields: Any) -> None:
        self.log.log(level, words, extra={"fields": {"node": self.node.name, **fields}})

    def run(self, signals: Signals) -> int:
        """Until a signal (0) or the end of the node by itself (1)."""
        node = self.node
        self.say(
            logging.INFO,
            "started",
            version=__version__,
            process=os.getpid(),
            members=",".join(f"{name}={address}" for name, address in node.first_members.values()),
            data_dir=node.data_dir,
            durability=node.durability,
        )
        self.notifier.tell(READY="1", STATUS="looking for a leader")
        beat = time.monotonic()
        while not signals.wait(LOOK_SECONDS):
            try:
                self.look(node.status(), time.monotonic())
                self.look_at_secret()
            except QuorateError as error:
                self.say(logging.ERROR, "the node failed", error=error)
                self.notifier.tell(STATUS=f"failed: {error}")
                return 1
            if self.notifier.watchdog and time.monotonic() - beat > self.notifier.watchdog / 2:
                beat = time.monotonic()
                self.notifier.tell(WATCHDOG="1")
        self.notifier.tell(STOPPING="1")
        self.say(logging.INFO, "stopping")
        return 0

    def look(self, seen: Mapping[str, Any], now: float) -> None:
        """Compares with the last time, and says what is different."""
        leadership = (seen["role"], seen["term"], seen["leader"])
        if leadership != self.leadership:
            if seen["leader"] is not None and (not self.leadership or leadership[1:] != self.leadership[1:]):
                self.say(logging.INFO, "leader", leader=seen["leader"], term=seen["term"], role=seen["role"])
                self.notifier.tell(STATUS=f"{seen['role']} in term {seen['term']}, leader {seen['leader']}")
            elif self.leadership and self.leadership[2] is not None and seen["leader"] is None:
                self.say(logging.INFO, "no leader", term=seen["term"], role=seen["role"])
            self.leadership = leadership
        self.look_for_quorum(seen, now)
        if seen["disk"]["full"] != self.full:
            self.full = seen["disk"]["full"]
            if self.full:
                self.say(logging.WARNING, "no disk space for the log; free some, and the node continues by itself")
            else:
                self.say(logging.INFO, "disk space is available again")

    def secret_state(self) -> tuple[int, ...] | None:
        """What changes when the file is replaced or written; None if there is none."""
        if self.secret is None:
            return None
        try:
            seen = os.stat(self.secret)
        except OSError:
            return None
        return seen.st_ino, seen.st_mtime_ns, seen.st_size

    def look_at_secret(self) -> None:
        """Read a changed secret again. A file that is gone, or not finished, changes nothing."""
        seen = self.secret_state()
        if seen is None or (seen == self.secret_seen and time.monotonic() < self.secret_reminder_at):
            return
        self.secret_seen, self.secret_reminder_at = seen, math.inf
        try:
            if self.node.reload_secret():
                self.say(logging.INFO, "secret reloaded")
        except ConfigError as error:
            self.secret_reminder_at = time.monotonic() + REMINDER_SECONDS
            message = "cannot use the new secret; keeping the old one, so no new `refuse` line is in force"
            self.say(logging.ERROR, message, error=error)

    def look_for_quorum(self, seen: Mapping[str, Any], now: float) -> None:
        if seen["leader"] is not None:
            if self.warned:
                self.say(logging.INFO, "leader found again", leader=seen["leader"], term=seen["term"])
            self.leaderless_since, self.warned = None, False
            return
        if self.leaderless_since is None:
            self.leaderless_since = now
        if not self.warned and now - self.leaderless_since >= LEADERLESS_SECONDS:
            self.warned = True
            if self.node.join:
                self.say(
                    logging.WARNING,
                    f"no leader for {LEADERLESS_SECONDS:.0f} s; if this node was not added yet, run on another "
                    f"machine: quorate members add {self.node.name} ADDRESS",
                )
                return
            members = len(self.node.first_members)
            self.say(
                logging.WARNING,
                f"no leader for {LEADERLESS_SECONDS:.0f} s: a majority of the members must run and reach each "
                "other; start the others, or compare --members and addresses",
                reached=seen["connections"]["members"] + 1,
                members=members,
                needed=members // 2 + 1,
            )
