"""The three views of ``quorate up``: JSON events, lines of text, and a live table for terminals."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from quorate.cli import visible
from quorate.cli.commands.up.nodes import Nodes
from quorate.cli.data.cluster_directory import ClusterDirectory
from quorate.cli.output.formats import print_event
from quorate.cli.output.tables import console, fitted

if TYPE_CHECKING:
    from rich.console import Group

__all__ = ["JsonView", "TableView", "TextView", "View"]


class View(ABC):
    """Shows what happens to the nodes."""

    @abstractmethod
    def report(self, event: str, **fields: Any) -> None:
        """Show an event."""

    @contextlib.contextmanager
    def showing(self, nodes: Nodes) -> Iterator[Callable[[], None]]:
        """Show the status of the nodes until the block ends, if this view can. Yield a function that refreshes it."""
        yield lambda: None


class JsonView(View):
    """Prints one JSON object for each event."""

    def __init__(self, directory: ClusterDirectory) -> None:
        self.report("up", directory=str(directory.path), url=directory.url, is_new=directory.is_new)

    def report(self, event: str, **fields: Any) -> None:
        print_event(event, **fields)


class TextView(View):
    """Prints one line for each event. With ``with_hints``, usage hints follow the first election."""

    def __init__(self, directory: ClusterDirectory, write: Callable[[str], object], *, with_hints: bool = True) -> None:
        self._directory = directory
        self._write = write
        self._needs_hints = with_hints

    def report(self, event: str, **fields: Any) -> None:
        if line := describe(event, fields):
            self._write(visible(line))
        if event == "leader" and self._needs_hints:
            self._needs_hints = False
            for hint in hints(self._directory):
                self._write(hint)


class TableView(TextView):
    """Shows a live table of the nodes, with the events above it and usage hints below it."""

    def __init__(self, directory: ClusterDirectory) -> None:
        self._console = console()
        super().__init__(directory, lambda line: self._console.print(line, soft_wrap=True), with_hints=False)

    @contextlib.contextmanager
    def showing(self, nodes: Nodes) -> Iterator[Callable[[], None]]:
        from rich.live import Live

        with Live(self._render(nodes), console=self._console, refresh_per_second=4, transient=True) as live:
            yield lambda: live.update(self._render(nodes))

    def _render(self, nodes: Nodes) -> Group:
        from rich.console import Group
        from rich.text import Text

        commit = max((child.status.get("commit", 0) for child in nodes.children), default=0)
        table = fitted(
            self._console,
            ["node", "process", "address", "role", "term", "commit", "lag", "round ms", "fdatasync p99 ms"],
            [
                [child.layout.name, str(child.process.pid), child.layout.address, *status_cells(child.status, commit)]
                for child in nodes.children
            ],
            left=4,
            spare=("term", "commit", "round ms"),
        )
        return Group(
            table, *(Text(hint, style="dim") for hint in hints(self._directory)), Text("Ctrl-C stops all nodes")
        )


def hints(directory: ClusterDirectory) -> list[str]:
    """Return the lines that show how to use the cluster."""
    return [
        f'Python:  client = quorate.connect("{directory.short_url}")',
        f"shell:   export QUORATE_URL={directory.short_url}",
        "kill:    kill -9 PROCESS   (any node, even the leader; it restarts)",
        f"data:    {visible(str(directory.path))}, {directory.mebibytes:,.0f} MiB",
    ]


def describe(event: str, fields: dict[str, Any]) -> str:
    """Return an event as a line of text."""
    node, process, directory = fields.get("node"), fields.get("process"), fields.get("directory")
    return {
        "started": f"node {node} started: process {process}, {fields.get('address')}",
        "console": f"console: {fields.get('url')}",
        "leader": f"node {node} is the leader, term {fields.get('term')}",
        "ended": f"node {node} is down: process {process} was {fields.get('reason')}".replace("was ended", "ended"),
        "restarted": f"node {node} restarted: process {process}",
        "stopped": "all nodes stopped" + (f"; the data is in {directory}" if directory else ""),
    }.get(event, "")


def status_cells(status: dict[str, Any], highest_commit: int) -> list[str]:
    """Return a node's role, term, commit index, lag, and latencies in milliseconds."""
    if "commit" not in status:
        return ["starting", "", "", "", "", ""]
    round_seconds = status["round_seconds"]
    return [
        status["role"],
        str(status["term"]),
        str(status["commit"]),
        str(max(highest_commit - status["applied"], 0)),
        "no quorum" if round_seconds is None else f"{round_seconds * 1000:.2f}",
        f"{status['disk']['sync_p99_us'] / 1000:.2f}",
    ]
