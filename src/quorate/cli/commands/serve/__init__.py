"""``quorate serve``: run one node until it gets a signal.

This file reads the settings and starts the node and its health server. ``monitor`` has the main loop.
"""

from __future__ import annotations

import contextlib
import errno
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from quorate._process.system import die_with_parent, raise_descriptor_limit
from quorate.cli.commands.serve.monitor import NodeMonitor
from quorate.cli.commands.serve.systemd import SystemdNotifier
from quorate.cli.inputs.options import PathParam, Seconds
from quorate.cli.inputs.settings import MembersParam, RaftParam, check_variables, read_file, setting
from quorate.cli.inputs.text import words
from quorate.cli.output.logs import configure_logging
from quorate.cli.processes.parent import ParentWatch
from quorate.cli.processes.signals import Signals
from quorate.config import RaftConfig
from quorate.errors import ConfigError, NoQuorum
from quorate.node.autopilot.settings import parse_cluster, review_without_peers
from quorate.node.cluster.membership import first_members
from quorate.node.cluster.split_brain import SplitBrainGuard
from quorate.node.cluster.unused_directory import binding_identity
from quorate.node.memory import MemoryBudget, find_budget
from quorate.node.memory_guard import MemoryGuard
from quorate.node.node import NativeNode
from quorate.node.reports.metrics import metrics_available

if TYPE_CHECKING:
    from quorate.node.reports.health import Health

__all__ = ["serve"]

SPARE_DESCRIPTORS: Final = 1024
"""File descriptors for everything except clients: members, the log, and snapshots."""

FILE_SETTINGS: Final = {
    "name": str,
    "peers": list,
    "size": int,
    "advertise": str,
    "cluster": str,
    "replace_after": float,
    "zone": str,
    "voter": bool,
    "join": list,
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


def _load_config(ctx: click.Context, param: click.Parameter, value: Path | None) -> None:
    if value is not None:
        ctx.default_map = {**(ctx.default_map or {}), **read_file(value, FILE_SETTINGS)}
        ctx.meta["quorate.config"] = value


@click.command()
@setting(
    "--config", type=PathParam(exists=True, dir_okay=False, has_variables=True), is_eager=True,
    expose_value=False, callback=_load_config, metavar="FILE", help="TOML file with these settings.",
)  # fmt: skip
@setting(
    "--peers", is_list=True, metavar="ADDRESS,…",
    help="Addresses of the nodes, or a name that resolves to all of them. They then form and manage the cluster.",
)  # fmt: skip
@setting("--name", help="Name of this node.  [default with --peers: the stored name, or the host's]")
@setting(
    "--size", type=int,
    help="With --peers: how many nodes it takes to form the cluster, and the fewest voters it keeps.  [default: 3]",
)  # fmt: skip
@setting(
    "--advertise", metavar="ADDRESS",
    help="With --peers: where others reach this node.  [default: the address from which it reaches its peers]",
)  # fmt: skip
@setting("--cluster", metavar="ID", help="Join only this cluster, and never form a new one.")
@setting(
    "--replace-after", type=Seconds(0.0, min_open=True),
    help="With --peers: seconds of silence after which a voter is demoted to a learner.  [default: 60]",
)  # fmt: skip
@setting("--zone", metavar="NAME", help="With --peers: this node's failure domain, such as its rack.")
@setting(
    "--voter/--no-voter", default=None,
    help="With --peers: whether this node may become a voter. It has all data either way.  [default: --voter]",
)  # fmt: skip
@setting(
    "--members", is_list=True, type=MembersParam(), metavar="A=HOST:PORT,…",
    help="All members at the first start, including this node; the same on each node.  [default: this node alone]",
)  # fmt: skip
@setting(
    "--join", is_list=True, metavar="ADDRESS,…",
    help="Use instead of --members: addresses of a running cluster that this node will be added to.",
)  # fmt: skip
@setting(
    "--listen", metavar="ADDRESS",
    help="host:port, [IPv6]:port or unix:/path.  [default: its address in --members, or port 7400 with --peers]",
)  # fmt: skip
@setting("--data-dir", type=PathParam(has_variables=True), help="Directory for the data.")
@setting(
    "--durability", type=click.Choice(["fsync", "memory"], case_sensitive=False), default="fsync",
    show_default=True, help="With memory, nothing is stored on disk.",
)  # fmt: skip
@setting(
    "--secret", type=PathParam(dir_okay=False, has_variables=True), metavar="FILE",
    help="File with the cluster secret (quorate secret new FILE), the same on each node.",
)  # fmt: skip
@setting("--insecure", is_flag=True, help="Accept connections without a secret, even from other hosts.")
@setting(
    "--max-clients", type=click.IntRange(0, 65536), default=4096, show_default=True,
    help="Maximum number of client connections.",
)  # fmt: skip
@setting("--http", metavar="ADDRESS", help="Serve /live, /ready and /metrics at this address.")
@setting(
    "--raft", type=RaftParam(), multiple=True,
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
    peers: str | None,
    cluster: str | None,
    name: str | None,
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
    **policy: Any,
) -> None:
    """Run one node until SIGTERM or SIGINT.

    \b
      quorate serve --peers quorate.internal:7400 --data-dir /data --secret cluster.key

    Each setting comes from its flag, then from its environment variable (QUORATE_PEERS, QUORATE_NAME,
    QUORATE_DATA_DIR, …), then from the TOML file of --config.

    Exit codes: 0 after a signal; 1 the node failed, and the last line says why; 2 a setting is invalid.
    """
    if attend is not None:
        die_with_parent(attend[1])
    log = configure_logging(sys.stderr, level=log_level, log_format=log_format)
    ctx = click.get_current_context()
    check_variables(ctx)
    memory = find_budget(is_durable=durability == "fsync", data_dir=data_dir)
    defaults: dict[str, Any] = {} if memory is None else memory.raft_defaults()
    options: dict[str, Any] = {
        "listen": listen, "data_dir": data_dir, "durability": durability, "secret": secret, "insecure": insecure,
        "max_clients": max_clients, "config": RaftConfig(**defaults | dict(raft)), "memory": memory,
        "memory_guard": MemoryGuard(shares_limit=attend is not None),  # with the workers of its parent
    }  # fmt: skip
    node: NativeNode
    if peers is not None:
        from quorate.node.autopilot.node import PeerNode

        _check_storage(data_dir, durability)
        node = PeerNode(
            name, words(peers), members=members, join=words(join or ""), cluster=cluster, **policy, **options
        )
    elif name is None:
        in_file = f" {file} sets neither." if (file := ctx.meta.get("quorate.config")) else ""
        raise click.UsageError(f"Missing option '--name'. Only a node with --peers needs none.{in_file}")
    else:
        review_without_peers(policy, founds_alone=members is None and not join and binding_identity(data_dir) is None)
        node = make_node(name, members, join, only_cluster=parse_cluster(cluster), **options)
    raise_descriptor_limit(2 * max_clients + SPARE_DESCRIPTORS)  # a client may use two
    with Signals() as signals, contextlib.ExitStack() as stack:
        started = threading.Event()
        if http is not None:
            # Start this first, because loading a large store can outlast an orchestrator's liveness probe.
            stack.enter_context(_health_server(http, node, started))
            if not metrics_available():
                log.warning("/metrics needs prometheus-client: pip install prometheus-client")
        with explaining_os_errors(data_dir):
            stack.push(node.start(lambda: signals.wait(0.0)))
        if signals.wait(0.0):
            return
        started.set()
        if attend is not None:
            ParentWatch(
                attend[0], status=node.status, barrier=lambda seconds: node.barrier(timeout=seconds), stop=signals.wake
            )
        code = NodeMonitor(node, log, SystemdNotifier(), peers).run(signals)
    raise SystemExit(code)


def _health_server(address: str, node: NativeNode, started: threading.Event) -> Health:
    def ready(seconds: float) -> None:
        if not started.is_set():
            raise NoQuorum("the node is starting")
        node.wait_ready(timeout=seconds)

    from quorate.node.reports.health import Health  # importing an HTTP server adds a third to a node's startup time

    return Health(
        address,
        live=lambda: node.is_live or not started.is_set(),
        ready=ready,
        status=node.status,
    )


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
    memory: MemoryBudget | None = None,
    memory_guard: MemoryGuard | None = None,
    only_cluster: str = "",
) -> NativeNode:
    """Return the node for these settings, or raise ConfigError that says which setting to change."""
    identity = binding_identity(data_dir)
    if identity is not None and members is not None:
        join = None  # both matter only at the first start
    if join and members is not None:
        raise ConfigError("use either --members (all nodes of a new cluster) or --join (a running cluster), not both")
    if join and listen is None:
        raise ConfigError("--join needs --listen HOST:PORT, where the other members reach this node")
    if join:
        node_id, numbered = None if identity is None else identity.node, dict[int, tuple[str, str]]()
    else:
        node_id, numbered = first_members(
            name, _members_with_self(name, members, listen, is_new=identity is None), identity
        )
    _check_storage(data_dir, durability)
    return NativeNode(
        name,
        node_id,
        numbered,
        join=words(join or ""),
        data_dir=data_dir,
        durability="memory" if durability == "memory" else "fsync",
        listen=listen or "",
        config=config,
        secret=secret,
        insecure=insecure,
        max_clients=max_clients,
        split_brain_guard=SplitBrainGuard(),
        memory=memory,
        memory_guard=memory_guard,
        only_cluster=only_cluster,
    )


def _check_storage(data_dir: Path | None, durability: str) -> None:
    if durability == "fsync" and data_dir is None:
        raise ConfigError("no data directory; set --data-dir DIR, or --durability memory to store nothing")
    if durability == "memory" and data_dir is not None:
        raise ConfigError("--data-dir has no effect with --durability memory, which stores nothing; omit one of them")


def _members_with_self(
    name: str, members: Mapping[str, str] | None, listen: str | None, *, is_new: bool
) -> Mapping[str, str]:
    """Return the members, including this node. After its first start, --listen can replace its entry in the list."""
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
            f"node {name!r} is not one of the members {', '.join(sorted(members))}; set --name to one of them. To add "
            "it to a cluster that has already run, use --join in place of --members, because the cluster reads that "
            "list only at its first start"
        )
    return {**members, name: listen}


@contextlib.contextmanager
def explaining_os_errors(data_dir: Path | None) -> Iterator[None]:
    """Turn an OS error about the data directory into a ConfigError with advice."""
    try:
        yield
    except OSError as error:
        path = error.filename or data_dir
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
        raise ConfigError(f"{path}: {error.strerror}; {advice}") from error
