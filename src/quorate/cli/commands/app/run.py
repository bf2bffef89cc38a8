"""``quorate app run``: options and startup. The processes are in ``workers``."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import click

from quorate.cli.data.cluster_directory import DEFAULT_DIRECTORY, ClusterDirectory
from quorate.cli.inputs.connection import wait_option
from quorate.cli.inputs.local_cluster import local_url
from quorate.cli.inputs.options import Seconds, UrlOption, console_option
from quorate.cli.output.logs import configure_logging
from quorate.cli.processes.console import console_process
from quorate.client.urls import VARIABLE
from quorate.errors import ConfigError

__all__ = ["run"]


@click.command()
@click.argument("target", metavar="MODULE:APP")
@click.option(
    "--url", cls=UrlOption, envvar=VARIABLE, metavar="URL",
    help="quorate://host:port,host:port, or the URL of PostgreSQL, etcd, ZooKeeper or Consul.  "
    "[default: QUORATE_URL, or `quorate up` in this directory]",
)  # fmt: skip
@click.option("--up", is_flag=True, help="For development: start a cluster in this directory, unless one runs there.")
@click.option(
    "--workers", type=click.IntRange(1, 1000), default=1, show_default=True, metavar="N",
    help="Number of processes. Processes that exit are restarted.",
)  # fmt: skip
@click.option(
    "--queue", "queues", multiple=True, metavar="NAME",
    help="Execute only the tasks of this queue. Can be repeated.  [default: all queues]",
)  # fmt: skip
@click.option(
    "--threads", type=click.IntRange(1), metavar="N",
    help="How many plain functions each worker runs at a time.  [default: 32 of each component]",
)  # fmt: skip
@click.option(
    "--processes", type=click.IntRange(1), metavar="N",
    help="How many child processes each worker has for tasks with process=True.  [default: one for each core]",
)  # fmt: skip
@click.option(
    "--child-tasks", type=click.IntRange(1), metavar="N",
    help="Replace a child process after this many attempts.  [default: never]",
)  # fmt: skip
@click.option("--reload", is_flag=True, help="Restart when a Python file under this directory changes.")
@click.option(
    "--name",
    default="",
    help="Name of the worker; several workers get numbered names.  [default: host name and number]",
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Address where the worker listens; several workers use consecutive ports. On PostgreSQL, none opens no port.",
)
@click.option(
    "--advertise",
    metavar="HOST[:PORT]",
    help="Address where other workers reach this one, if it differs from --listen.",
)
@click.option("--zone", help="Zone of this machine. The keys of a failed zone are spread over the others.")
@click.option("--label", "labels", multiple=True, help="Label that components can require. Can be repeated.")
@click.option("--dedicated", is_flag=True, help="Host only the components and tasks that require one of these labels.")
@click.option(
    "--store", metavar="URL",
    help="Where to store state: postgresql://user@host/database.  [default: QUORATE_APP_STORE, or the cluster]",
)  # fmt: skip
@wait_option
@click.option(
    "--ttl", type=Seconds(), metavar="SECONDS",
    help="How long a worker may be silent before others take its keys.  [default: 5, or the service's shortest lease]",
)  # fmt: skip
@click.option(
    "--stop-seconds", type=Seconds(), default=30, show_default=True, metavar="SECONDS",
    help="How long a stopping worker may take to hand over its keys and to finish its steps.",
)  # fmt: skip
@click.option(
    "--frozen-seconds", type=Seconds(), default=60, show_default=True, metavar="SECONDS",
    help="How long others wait for the tasks and steps of a frozen or cut-off worker that shows signs of life. "
    "With 0, they are interrupted whenever the worker loses its session, even if the whole cluster is down.",
)  # fmt: skip
@click.option("--http", metavar="ADDRESS", help="Serve /live, /ready and /metrics of all workers at this address.")
@click.option(
    "--log-level", type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False), default="info",
    show_default=True, help="Lowest level to log, also for the loggers of your program.",
)  # fmt: skip
@click.option(
    "--log-format", type=click.Choice(["text", "json"], case_sensitive=False), default="text", show_default=True,
    help="Log as key=value lines or as JSON, on standard error.",
)  # fmt: skip
@console_option
@click.option("--parent", type=int, hidden=True)
def run(url: str | None, up: bool, reload: bool, with_console: bool, **options: Any) -> None:
    """Run workers of the app APP in MODULE.

    On SIGTERM or Ctrl-C, they hand their keys over to other workers and exit.

    Exit codes: 0 after a signal; 1 a worker failed; 2 the app or an option is invalid.
    """
    from quorate.cli.commands.app.loading import load
    from quorate.cli.commands.app.workers import apply_options, run_worker, supervise, worker_command

    configure_logging(sys.stderr, level=options["log_level"], log_format=options["log_format"])
    if up and url:
        raise ConfigError(
            f"--up uses a cluster in this directory, but --url or {VARIABLE} names one too: remove either"
        )
    settings, workers = apply_options(url=url or local_url(), **options), options["workers"]
    if settings.url is None:
        from quorate.cli.commands.up import run_cluster

        load(settings.target)  # report a broken app before starting a cluster
        if not up:  # a container that lacks its URL must not serve from a cluster of its own
            raise ConfigError(
                f"no cluster to join: set {VARIABLE} or --url, or add --up to start one in this directory for "
                "development"
            )
        words = [f"--workers={workers}", *(["--reload"] if reload else [])]
        try:
            directory = ClusterDirectory(Path(DEFAULT_DIRECTORY), nodes=None, port=None)
        except ConfigError as error:
            raise ConfigError(
                f"cannot start a cluster with `quorate up`: {error}; or replace --up with the --url of a running one"
            ) from None
        code = run_cluster(directory, worker_command(settings, *words), with_console=with_console)
        raise SystemExit(0 if code == 130 else code)  # Ctrl-C is the normal way to stop
    os.environ[VARIABLE] = settings.url  # like the store
    if with_console:
        link = click.get_current_context().with_resource(console_process(settings.url))
        click.echo(f"console: {link}", err=True)
    if workers > 1 or reload:
        raise SystemExit(supervise(settings, workers, reload=reload))
    run_worker(settings)
