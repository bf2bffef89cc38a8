"""``quorate up``: run a development cluster on this machine, in the foreground."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from quorate._process.system import ChildGuard, temporary_parent
from quorate.cli.commands.up.nodes import Nodes
from quorate.cli.commands.up.views import JsonView, TableView, TextView, View
from quorate.cli.data.cluster_directory import DEFAULT_DIRECTORY, NODE_NAMES, ClusterDirectory
from quorate.cli.inputs.local_cluster import temporary_prefix
from quorate.cli.inputs.options import PathParam, console_option
from quorate.cli.inputs.settings import RaftParam
from quorate.cli.inputs.trailing_command import TrailingCommand
from quorate.cli.output.tables import console, is_terminal
from quorate.cli.processes.children import shell_exit_code, start_errno
from quorate.cli.processes.console import console_process
from quorate.cli.processes.signals import TERMINATING, handling
from quorate.client.urls import COMMAND_URL_VARIABLE, VARIABLE
from quorate.errors import ConfigError

__all__ = ["run_cluster", "up"]


@click.command(cls=TrailingCommand)
@click.option(
    "--nodes", type=click.IntRange(1, len(NODE_NAMES)), help="Number of nodes.  [default: 3, or as in DIR]", metavar="N"
)
@click.option(
    "--dir", "path", type=PathParam(has_variables=True),
    help=f"Directory for the data, which later runs reuse.  [default: {DEFAULT_DIRECTORY}; temporary with a COMMAND]",
)  # fmt: skip
@click.option(
    "--port", type=click.IntRange(0, 65535), metavar="PORT",
    help="Port of the first node; the others use the next ones.  [default: 7400, or as in DIR; any with a COMMAND]",
)  # fmt: skip
@click.option("--raft", type=RaftParam(), multiple=True, help="Raft setting, such as heartbeat_ms=100.")
@click.option("--json", "as_json", is_flag=True, help="Print events as JSON lines.")
@console_option
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
def up(
    nodes: int | None,
    path: Path | None,
    port: int | None,
    raft: tuple[tuple[str, Any], ...],
    as_json: bool,
    with_console: bool,
    command: tuple[str, ...],
) -> None:
    """Run a cluster on this machine until Ctrl-C, or until COMMAND exits.

    Each node is a separate process, and is restarted if you kill it. The nodes stop with this command, and their data
    stays in DIR.

    COMMAND finds the cluster in QUORATE_URL: `quorate up -- python examples/import_lines.py FILE`.

    Exit codes: 0 after Ctrl-C or SIGTERM; 1 a node failed repeatedly, and its last log lines are shown; 2 the port, the
    directory or an option cannot be used. With a COMMAND: its exit code, or 128 plus the signal that ended it.
    """
    with contextlib.ExitStack() as stack:
        is_temporary = bool(command) and path is None
        if is_temporary:
            folder = tempfile.TemporaryDirectory(prefix=temporary_prefix(), dir=temporary_parent())
            path = Path(stack.enter_context(folder))
            port = port or 0
        directory = ClusterDirectory(path or Path(DEFAULT_DIRECTORY), nodes=nodes, port=port)
        code = run_cluster(
            directory, command, raft=raft, as_json=as_json, is_temporary=is_temporary, with_console=with_console
        )
    raise SystemExit(code)


def run_cluster(
    directory: ClusterDirectory,
    command: Sequence[str],
    *,
    raft: Sequence[tuple[str, Any]] = (),
    as_json: bool = False,
    is_temporary: bool = False,
    with_console: bool = False,
) -> int:
    """Run the cluster until a signal arrives or the command exits. Return the exit code."""
    code = 128 + signal.SIGINT if command else 0
    settings = [word for name, value in raft for word in ("--raft", f"{name}={value}")]
    with (
        directory,
        handling([signal.SIGINT, signal.SIGTERM], signal.default_int_handler),  # raises KeyboardInterrupt
        handling([signal.SIGHUP], signal.default_int_handler, keep_ignored=True),  # nohup ignores SIGHUP
    ):
        view: View
        if as_json:
            view = JsonView(directory)
        elif command:
            view = TextView(directory, lambda line: click.echo(line, err=True), with_hints=not is_temporary)
        elif is_terminal() and console().is_terminal:
            view = TableView(directory)
        else:
            view = TextView(directory, click.echo)
        with (
            contextlib.suppress(KeyboardInterrupt),
            Nodes(directory, view.report, settings) as nodes,
            console_process(directory.url) if with_console else contextlib.nullcontext() as link,
            view.showing(nodes) as refresh,
        ):
            if link is not None:
                view.report("console", url=link)
            if command:
                code = _run_command(command, directory.url, nodes)
            else:
                while True:
                    nodes.poll()
                    refresh()
        view.report("stopped", directory=None if is_temporary else str(directory.path))
    return code


def _run_command(command: Sequence[str], url: str, nodes: Nodes) -> int:
    """Wait for a leader, run the command, and return its exit code."""
    while nodes.leader is None:
        nodes.poll()
    environment = {**os.environ, VARIABLE: url, COMMAND_URL_VARIABLE: url}
    process = guard = None
    try:
        with _deferring_signals():  # an interrupt inside Popen would leave a process that nothing stops
            try:
                process = subprocess.Popen(command, env=environment, close_fds=False)
            except OSError as error:
                raise ConfigError(f"cannot run {command[0]}: {os.strerror(start_errno(error, command[0]))}") from None
            guard = ChildGuard(process.pid, always=True)
        while (code := process.poll()) is None:
            nodes.poll()
    except BaseException:
        if process is not None:
            process.terminate()
            process.wait()
        raise
    finally:
        if guard is not None:
            guard.release()
    return shell_exit_code(code)


@contextlib.contextmanager
def _deferring_signals() -> Iterator[None]:
    """Delay the KeyboardInterrupt of a terminating signal until the block ends."""
    received: list[int] = []
    with handling(TERMINATING, lambda number, frame: received.append(number), keep_ignored=True):
        yield
    if received:
        raise KeyboardInterrupt
