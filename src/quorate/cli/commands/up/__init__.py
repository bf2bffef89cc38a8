"""``quorate up``: a cluster on this machine, in the foreground, to look at and to kill nodes of."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli.commands.console import console_beside, console_option
from quorate.cli.commands.up.nodes import Nodes
from quorate.cli.data.cluster_directory import DIRECTORY, NAMES, Home
from quorate.cli.inputs.settings import PathOption, RaftOption
from quorate.cli.inputs.trailing_command import RunsCommand
from quorate.cli.output.tables import console, fitted, is_terminal, visible
from quorate.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Group
    from rich.live import Live

__all__ = ["run_cluster", "up"]


@click.command(cls=RunsCommand)
@click.option(
    "--nodes", type=click.IntRange(1, len(NAMES)), help="Number of nodes.  [default: 3, or as in DIR]", metavar="N"
)
@click.option(
    "--dir", "directory", type=PathOption(),
    help=f"Directory for the data; a later start continues with it.  [default: {DIRECTORY}; temporary with a COMMAND]",
)  # fmt: skip
@click.option(
    "--port", type=click.IntRange(0, 65535), metavar="PORT",
    help="Port of the first node; the others use the next ones.  [default: 7400, or as in DIR; any with a COMMAND]",
)  # fmt: skip
@click.option("--raft", type=RaftOption(), multiple=True, help="Raft setting, such as heartbeat_ms=100.")
@click.option("--json", "as_json", is_flag=True, help="Print events as JSON lines.")
@console_option
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
def up(
    nodes: int | None,
    directory: Path | None,
    port: int | None,
    raft: tuple[tuple[str, Any], ...],
    as_json: bool,
    with_console: bool,
    command: tuple[str, ...],
) -> None:
    """Run a cluster on this machine until Ctrl-C, or with a COMMAND until that ends.

    Each node is a process of its own. A node that you kill is started again. The nodes stop with this command, and
    their data stays in DIR.

    COMMAND finds the cluster in QUORATE_URL: `quorate up -- python examples/import_lines.py FILE`.

    Exit codes: 0 after Ctrl-C or SIGTERM; 1 a node failed repeatedly, and its last log lines are shown; 2 the port, the
    directory or an option cannot be used. With a COMMAND: its exit code, or 128 plus the signal that ended it.
    """
    with contextlib.ExitStack() as own:
        is_temporary = bool(command) and directory is None
        if is_temporary:
            directory = Path(own.enter_context(tempfile.TemporaryDirectory(prefix="quorate-")))
            port = port or 0
        home = Home(directory or Path(DIRECTORY), nodes=nodes, port=port)
        code = run_cluster(command, home, raft, as_json, keeps=not is_temporary, with_console=with_console)
    raise SystemExit(code)


def run_cluster(
    command: tuple[str, ...],
    home: Home,
    raft: tuple[tuple[str, Any], ...],
    as_json: bool,
    *,
    keeps: bool,
    with_console: bool = False,
) -> int:
    """Run the cluster until a signal, or until the command ends; return the exit code. ``keeps``: the data stays."""
    code = 128 + signal.SIGINT if command else 0
    with home, _stopping():
        show: Json | Lines | Picture
        if as_json:
            show = Json(home)
        elif command:
            show = Lines(home, lambda line: click.echo(line, err=True), hinted=not keeps)
        else:
            show = Picture(home) if is_terminal() and console().is_terminal else Lines(home, click.echo)
        with (
            contextlib.suppress(KeyboardInterrupt),
            Nodes(home, show.tell, _settings(raft)) as running,
            console_beside(home.url) if with_console else contextlib.nullcontext() as link,
            show.over(running),
        ):
            if link is not None:
                show.tell("console", url=link)
            if command:
                code = _run(command, home, running)
            else:
                while True:
                    running.turn()
                    show.refresh()
        show.tell("stopped", directory=str(home.path) if keeps else None)
    return code


def _run(command: tuple[str, ...], home: Home, running: Nodes) -> int:
    """Runs the command once there is a leader, and gives its exit code."""
    while running.leader is None:
        running.turn()
    process = None
    try:
        with _held_back():  # else a signal could come between the start of the process and our knowing of it
            try:
                process = subprocess.Popen(command, env={**os.environ, "QUORATE_URL": home.url}, close_fds=False)
            except OSError as error:
                raise ConfigError(f"cannot run {command[0]}: {error.strerror}") from None
        while (code := process.poll()) is None:
            running.turn()
    except BaseException:
        if process is not None:
            process.terminate()
            process.wait()
        raise
    return code if code >= 0 else 128 - code


def _settings(raft: tuple[tuple[str, Any], ...]) -> list[str]:
    return [part for name, value in raft for part in ("--raft", f"{name}={value}")]


SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextlib.contextmanager
def _handled(handler: Callable[[int, Any], None]) -> Iterator[None]:
    before = [signal.signal(each, handler) for each in SIGNALS]
    try:
        yield
    finally:
        for each, old in zip(SIGNALS, before, strict=True):
            signal.signal(each, old)


def _interrupt(number: int, frame: object) -> None:
    raise KeyboardInterrupt


def _stopping() -> contextlib.AbstractContextManager[None]:
    """SIGTERM and a closed terminal end the command as Ctrl-C does."""
    return _handled(_interrupt)


@contextlib.contextmanager
def _held_back() -> Iterator[None]:
    """A signal that comes meanwhile is heard at the end."""
    came: list[int] = []
    with _handled(lambda number, frame: came.append(number)):
        yield
    if came:
        raise KeyboardInterrupt


def hints(home: Home) -> list[str]:
    """What to paste where."""
    return [
        f'Python:  client = quorate.connect("{home.short_url}")',
        f"shell:   export QUORATE_URL={home.short_url}",
        "kill:    kill -9 PROCESS   (any node, even the leader; it restarts)",
        f"data:    {visible(str(home.path))}, {home.mebibytes:,.0f} MiB",
    ]


class Json:
    """Each event as an object; nothing while nothing happens."""

    def __init__(self, home: Home) -> None:
        self.tell("up", directory=str(home.path), url=home.url, is_new=home.is_new)

    def tell(self, event: str, **fields: Any) -> None:
        click.echo(json.dumps({"event": event, **fields}, ensure_ascii=False))

    @contextlib.contextmanager
    def over(self, running: Nodes) -> Iterator[None]:
        yield

    def refresh(self) -> None:
        pass


class Lines:
    """Each event as a line for people, where there is no terminal to paint on."""

    def __init__(self, home: Home, write: Callable[[str], object], *, hinted: bool = False) -> None:
        self.write = write
        self.home = home
        self.hinted = hinted

    def tell(self, event: str, **fields: Any) -> None:
        line = sentence(event, fields)
        if line:
            self.write(visible(line))
        if event == "leader" and not self.hinted:
            self.hinted = True
            for each in hints(self.home):
                self.write(each)

    @contextlib.contextmanager
    def over(self, running: Nodes) -> Iterator[None]:
        yield

    def refresh(self) -> None:
        pass


def sentence(event: str, fields: dict[str, Any]) -> str:
    """An event in words."""
    node, process, directory = fields.get("node"), fields.get("process"), fields.get("directory")
    return {
        "started": f"node {node} started: process {process}, {fields.get('address')}",
        "console": f"console: {fields.get('url')}",
        "leader": f"node {node} is the leader, term {fields.get('term')}",
        "ended": f"node {node} is down: process {process} was {fields.get('reason')}".replace("was ended", "ended"),
        "restarted": f"node {node} restarted: process {process}",
        "stopped": "all nodes stopped" + (f"; the data is in {directory}" if directory else ""),
    }.get(event, "")


class Picture:
    """A table that is painted over and over, and the events above it."""

    def __init__(self, home: Home) -> None:
        self.out = console()
        self.home = home
        self.lines = Lines(
            home, lambda line: self.out.print(line, soft_wrap=True), hinted=True
        )  # they stand below the table
        self.tell = self.lines.tell
        self.live: Live | None = None
        self.running: Nodes | None = None

    @contextlib.contextmanager
    def over(self, running: Nodes) -> Iterator[None]:
        from rich.live import Live

        self.running = running
        with Live(self.picture(), console=self.out, refresh_per_second=4, transient=True) as self.live:
            yield

    def refresh(self) -> None:
        assert self.live is not None
        self.live.update(self.picture())

    def picture(self) -> Group:
        """The table, and what to paste below it."""
        from rich.console import Group
        from rich.text import Text

        assert self.running is not None
        known = [child.status for child in self.running.children if "commit" in child.status]
        newest = max((status["commit"] for status in known), default=0)
        rows = fitted(
            self.out,
            ["node", "process", "address", "role", "term", "commit", "lag", "round ms", "fdatasync p99 ms"],
            [
                [child.place.name, str(child.process.pid), child.place.address, *figures(child.status, newest)]
                for child in self.running.children
            ],
            left=4,
            spare=("term", "commit", "round ms"),
        )
        return Group(rows, *(Text(each, style="dim") for each in hints(self.home)), Text("Ctrl-C stops all nodes"))


def figures(status: dict[str, Any], newest: int) -> list[str]:
    """What one row shows of a node: role, term, commit, lag, latencies in milliseconds."""
    if "commit" not in status:
        return ["starting", "", "", "", "", ""]
    took = status["round_seconds"]
    return [
        status["role"],
        str(status["term"]),
        str(status["commit"]),
        str(max(newest - status["applied"], 0)),
        "no quorum" if took is None else f"{took * 1000:.2f}",
        f"{status['disk']['sync_p99_us'] / 1000:.2f}",
    ]
