"""``quorate services``: list and watch services, and register programs that are not written in Python."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final, final

import click

from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.cli import USAGE_ERRORS, visible
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import PathParam, Seconds, combine
from quorate.cli.inputs.trailing_command import TrailingCommand
from quorate.cli.output.formats import print_event, print_json, readable
from quorate.cli.output.tables import aligned
from quorate.cli.processes.holding import EX_UNAVAILABLE, Notifier, run_held
from quorate.cli.processes.signals import TERMINATING, Signals
from quorate.cli.processes.supervisor import Supervisor
from quorate.client.urls import VARIABLE
from quorate.engine.addresses import parse_address
from quorate.errors import ConfigError, QuorateError
from quorate.services import Check, HTTPCheck, Instance, TCPCheck
from quorate.storage.whole_file import whole_file

__all__ = ["services"]


GRACE_SECONDS: Final = 10.0
"""The time between SIGTERM and SIGKILL when the supervisor terminates COMMAND."""
POLL_SECONDS: Final = 10.0


@click.group()
def services() -> None:
    """Register programs as instances of a service, and discover them."""


@services.command("list")
@click.argument("name", required=False)
@client_options
def list_(name: str | None, url: str | None, timeout: float, as_json: bool) -> None:
    """List the instances of all services, or of the service NAME.

    Exit codes: 0 listed; 1 no instance of NAME is available, or the cluster did not answer.
    """
    with connect(url) as client:
        instances = client.services.discover(name, include_unavailable=True, timeout=timeout)
    if as_json:
        print_json({"instances": [_instance_json(instance) for instance in instances]})
    elif instances:
        rows = [
            [
                readable(instance.service.encode()),
                str(instance),
                instance.status,
                visible(",".join(instance.tags)),
                visible(instance.reason),
            ]
            for instance in instances
        ]
        click.echo(aligned([["service", "address", "status", "tags", "reason"], *rows], left=5))
    else:
        click.echo("no instances registered")
    if name is not None and not any(instance.status == "passing" for instance in instances):
        raise SystemExit(1)


@services.command()
@click.argument("name", required=False)
@click.option(
    "--prometheus", type=PathParam(dir_okay=False), metavar="FILE",
    help="Keep FILE up to date as a list of targets for Prometheus (file_sd_configs).",
)  # fmt: skip
@client_options
def watch(name: str | None, prometheus: Path | None, url: str | None, timeout: float, as_json: bool) -> None:
    """Print the instances of all services, or of the service NAME, and then each change until Ctrl-C."""
    previous: dict[tuple[str, str], Instance] = {}
    with (
        contextlib.suppress(KeyboardInterrupt),
        connect(url) as client,
        client.services.watch(name, timeout=timeout) as states,
    ):
        for instances in states:
            if prometheus is not None:
                _write_targets(prometheus, instances)
            current = {(instance.service, str(instance)): instance for instance in instances}
            for identity, instance in previous.items():
                if identity not in current:
                    _print_change(instance, "gone", as_json)
            for identity, instance in current.items():
                if previous.get(identity) != instance:
                    _print_change(instance, instance.status, as_json)
            previous = current


def _print_change(instance: Instance, status: str, as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps({**_instance_json(instance), "status": status}, ensure_ascii=False))
    else:
        reason = f" ({instance.reason})" if instance.reason and status != "gone" else ""
        click.echo(visible(f"{instance.service} {instance} {status}{reason}"))


def _instance_json(instance: Instance) -> dict[str, Any]:
    return {
        "service": instance.service, "address": instance.address, "port": instance.port, "tags": list(instance.tags),
        "metadata": dict(instance.metadata), "weight": instance.weight, "status": instance.status,
        "reason": instance.reason,
    }  # fmt: skip


def prometheus_targets(instances: Iterable[Instance]) -> list[dict[str, Any]]:
    """Return the instances in the format of Prometheus's file-based discovery.

    >>> prometheus_targets([Instance("api", "10.0.0.5", 8000, ("v2",), {"zone-id": "a"})])
    [{'targets': ['10.0.0.5:8000'], 'labels': {'service': 'api', '__meta_quorate_tags': ',v2,',
    '__meta_quorate_status': 'passing', '__meta_quorate_metadata_zone_id': 'a'}}]
    """
    return [
        {
            "targets": [str(instance)],
            "labels": {
                "service": instance.service,
                "__meta_quorate_tags": f",{','.join(instance.tags)}," if instance.tags else "",
                "__meta_quorate_status": instance.status,
                **{
                    f"__meta_quorate_metadata_{re.sub('[^a-zA-Z0-9_]', '_', key)}": value
                    for key, value in instance.metadata.items()
                },
            },
        }
        for instance in instances
    ]


def _write_targets(path: Path, instances: Iterable[Instance]) -> None:
    """Replace the file atomically, so that Prometheus never reads a partial one."""
    with whole_file(path, replace=True, mode=0o644) as temporary:
        temporary.write_text(json.dumps(prometheus_targets(instances), ensure_ascii=False, indent=2), encoding="utf-8")


registration_options = combine(
    click.option("--tag", "tags", multiple=True, help="Tag that clients can select. Can be repeated."),
    click.option("--meta", "metadata", multiple=True, metavar="KEY=VALUE", help="Metadata. Can be repeated."),
    click.option("--weight", type=float, default=1.0, show_default=True, help="Relative share of the requests."),
    click.option("--http", metavar="PATH", help="Check with GET PATH instead of connecting to the port."),
    click.option("--no-check", is_flag=True, help="Do not check; the instance always counts as available."),
    click.option(
        "--interval", type=Seconds(0.0, min_open=True), default=5.0, show_default=True, metavar="SECONDS",
        help="Time between health checks.",
    ),
    click.option(
        "--drain", type=Seconds(0.0), default=1.0, show_default=True, metavar="SECONDS",
        help="Time between announcing the shutdown and stopping, so that clients can switch to other instances.",
    ),
    client_options,
)  # fmt: skip


@services.command()
@click.argument("name")
@click.argument("address", metavar="HOST:PORT")
@registration_options
def register(name: str, address: str, url: str | None, drain: float, as_json: bool, **options: Any) -> None:
    """Register the program at HOST:PORT as an instance of the service NAME, until SIGTERM or Ctrl-C.

    The address is checked from this machine: clients discover the instance while the port accepts connections.
    """
    endpoint = _parse_endpoint(address)
    with Signals() as signals, connect(url) as client, _register(client, name, endpoint, options) as registration:
        click.echo(visible(f"registered {registration.instance} as {name}"))
        while not signals.wait(POLL_SECONDS):
            pass
        registration.drain(drain)


@services.command(cls=TrailingCommand)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
@click.option("--address", required=True, metavar="HOST:PORT", help="Address of COMMAND, as other hosts reach it.")
@registration_options
def run(
    name: str, command: tuple[str, ...], address: str, url: str | None, drain: float, as_json: bool, **options: Any
) -> None:
    """Run COMMAND, and register it as an instance of the service NAME while it accepts connections.

    Signals are forwarded to COMMAND. A terminating signal is delayed by --drain seconds, so that clients can switch to
    other instances.

    Exit codes: that of COMMAND; 126 COMMAND cannot be executed; 127 it does not exist; 128+N signal N killed it; 2
    usage error; 69 no node answers.
    """
    endpoint = _parse_endpoint(address)
    supervisor = _DrainingSupervisor()  # it forks, so create it before any thread starts
    with supervisor, Notifier() as notifier:
        try:
            with connect(url) as client, _register(client, name, endpoint, options) as registration:
                supervisor.drain = lambda: registration.drain(drain)
                code = run_held(
                    supervisor, notifier, command, environment={VARIABLE: url} if url else {},
                    remaining=lambda: math.inf, lease=POLL_SECONDS, grace=GRACE_SECONDS,
                    report=functools.partial(_report_command_event, as_json),
                )  # fmt: skip
        except USAGE_ERRORS:
            raise
        except QuorateError as error:
            click.echo(f"Error: {visible(str(error))}", err=True)
            raise SystemExit(EX_UNAVAILABLE) from error
    raise SystemExit(code)


@final
class _DrainingSupervisor(Supervisor):
    """Drains the instance before it forwards a terminating signal to COMMAND."""

    drain: Callable[[], None] | None = None

    def forward(self, number: int) -> None:
        """Forward a signal to COMMAND."""
        if number in TERMINATING and self.drain is not None:
            drain, self.drain = self.drain, None
            with contextlib.suppress(QuorateError):  # the cluster is unreachable
                drain()
        super().forward(number)


def _report_command_event(as_json: bool, event: str, **fields: Any) -> None:
    """Report what happens to COMMAND on standard error. As text, only a failure to run it is reported."""
    if as_json:
        print_event(event, err=True, **fields)
    elif event == "failed":
        click.echo(f"quorate: {visible(fields['command'])}: {fields['reason']}", err=True)


def _parse_endpoint(address: str) -> tuple[str, int]:
    parsed = parse_address(address)
    if parsed.path is not None:
        raise ConfigError(f"invalid address {address!r}: expected host:port, which other hosts can reach")
    return parsed.host, parsed.port


def _register(client: Client, name: str, endpoint: tuple[str, int], options: dict[str, Any]) -> Any:
    """Register an instance with these options."""
    metadata = {}
    for pair in options["metadata"]:
        key, equals, value = pair.partition("=")
        if not key or not equals:
            raise click.UsageError(f"invalid --meta {pair!r}: expected KEY=VALUE")
        metadata[key] = value
    check: Check | None = None
    if options["http"] is not None:
        if options["no_check"]:
            raise click.UsageError("use either --http or --no-check, not both")
        check = HTTPCheck(options["http"], interval=options["interval"])
    elif not options["no_check"]:
        check = TCPCheck(interval=options["interval"])
    return client.services.register(
        name, *endpoint, tags=options["tags"], metadata=metadata, weight=options["weight"], check=check,
        timeout=options["timeout"],
    )  # fmt: skip
