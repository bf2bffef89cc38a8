"""``quorate services``: list and watch services, and register programs that are not written in Python.

``run`` starts a COMMAND by a supervisor (``_supervisor``) and registers it while it runs. Knows the public client.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final, final

import click

from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.cli import USAGE_ERRORS, visible
from quorate.cli.inputs.options import Seconds, client_options, combine
from quorate.cli.inputs.trailing_command import RunsCommand
from quorate.cli.output.formats import print_event, print_json, readable
from quorate.cli.output.tables import aligned
from quorate.cli.processes.holding import EX_UNAVAILABLE, Notifier, run_held
from quorate.cli.processes.signals import TERMINATING, Signals
from quorate.cli.processes.supervisor import Supervisor
from quorate.client.urls import VARIABLE
from quorate.engine.addresses import parse_address
from quorate.errors import ConfigError, QuorateError
from quorate.services import Check, HTTPCheck, Instance, TCPCheck

__all__ = ["services"]


GRACE: Final = 10.0
"""Seconds that a COMMAND has to end if this process is killed."""
LOOK: Final = 10.0
FOREVER: Final = float("inf")


@click.group()
def services() -> None:
    """Register programs under the name of a service, and find them."""


@services.command("list")
@click.argument("name", required=False)
@client_options
def list_(name: str | None, url: str | None, timeout: float, as_json: bool) -> None:
    """List the instances of all services, or of the service NAME.

    Exit codes: 0 listed; 1 no instance of NAME is available, or the cluster did not answer.
    """
    with connect(url) as client:
        found = client.services.discover(name, include_unavailable=True, timeout=timeout)
    if as_json:
        print_json({"instances": [_described(each) for each in found]})
    elif found:
        rows = [
            [
                readable(each.service.encode()),
                str(each),
                each.status,
                visible(",".join(each.tags)),
                visible(each.reason),
            ]
            for each in found
        ]
        click.echo(aligned([["service", "address", "status", "tags", "reason"], *rows], left=5))
    else:
        click.echo("no instances registered")
    if name is not None and not any(each.status == "passing" for each in found):
        raise SystemExit(1)


@services.command()
@click.argument("name", required=False)
@click.option(
    "--prometheus", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
    help="Keep FILE up to date as a list of targets for Prometheus (file_sd_configs).",
)  # fmt: skip
@client_options
def watch(name: str | None, prometheus: Path | None, url: str | None, timeout: float, as_json: bool) -> None:
    """Print the instances of all services, or of the service NAME, and then each change until Ctrl-C."""
    before: dict[tuple[str, str], Instance] = {}
    with (
        contextlib.suppress(KeyboardInterrupt),
        connect(url) as client,
        client.services.watch(name, timeout=timeout) as states,
    ):
        for instances in states:
            if prometheus is not None:
                _write_targets(prometheus, instances)
            now = {(each.service, str(each)): each for each in instances}
            for place, instance in before.items():
                if place not in now:
                    _tell(instance, "gone", as_json)
            for place, instance in now.items():
                if before.get(place) != instance:
                    _tell(instance, instance.status, as_json)
            before = now


def _tell(instance: Instance, status: str, as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps({**_described(instance), "status": status}, ensure_ascii=False))
    else:
        reason = f" ({instance.reason})" if instance.reason and status != "gone" else ""
        click.echo(visible(f"{instance.service} {instance} {status}{reason}"))


def _described(instance: Instance) -> dict[str, Any]:
    return {
        "service": instance.service, "address": instance.address, "port": instance.port, "tags": list(instance.tags),
        "metadata": dict(instance.metadata), "weight": instance.weight, "status": instance.status,
        "reason": instance.reason,
    }  # fmt: skip


def targets(instances: Iterable[Instance]) -> list[dict[str, Any]]:
    """The instances as Prometheus reads them from a file.

    >>> targets([Instance("api", "10.0.0.5", 8000, ("v2",), {"zone-id": "a"})])
    [{'targets': ['10.0.0.5:8000'], 'labels': {'service': 'api', '__meta_quorate_tags': ',v2,',
    '__meta_quorate_status': 'passing', '__meta_quorate_metadata_zone_id': 'a'}}]
    """
    return [
        {
            "targets": [str(each)],
            "labels": {
                "service": each.service,
                "__meta_quorate_tags": f",{','.join(each.tags)}," if each.tags else "",
                "__meta_quorate_status": each.status,
                **{
                    f"__meta_quorate_metadata_{re.sub('[^a-zA-Z0-9_]', '_', key)}": value
                    for key, value in each.metadata.items()
                },
            },
        }
        for each in instances
    ]


def _write_targets(path: Path, instances: Iterable[Instance]) -> None:
    """Replace the file as a whole, so that Prometheus never reads a part of it."""
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            json.dump(targets(instances), file, ensure_ascii=False, indent=2)
        os.chmod(name, 0o644)
        os.replace(name, path)
    except BaseException:
        os.unlink(name)
        raise


registration_options = combine(
    click.option("--tag", "tags", multiple=True, help="Tag that clients can select. Can be repeated."),
    click.option("--meta", "metadata", multiple=True, metavar="KEY=VALUE", help="Metadata. Can be repeated."),
    click.option("--weight", type=float, default=1.0, show_default=True, help="Relative share of the requests."),
    click.option("--http", metavar="PATH", help="Check with GET PATH instead of connecting to the port."),
    click.option("--no-check", is_flag=True, help="Do not check; the instance always counts as available."),
    click.option(
        "--interval", type=Seconds(0.0, min_open=True), default=5.0, show_default=True, metavar="SECONDS",
        help="Time between two checks.",
    ),
    click.option(
        "--drain", type=Seconds(0.0), default=1.0, show_default=True, metavar="SECONDS",
        help="Time between announcing the end and ending, so that clients can switch to other instances.",
    ),
    client_options,
)  # fmt: skip


@services.command()
@click.argument("name")
@click.argument("address", metavar="HOST:PORT")
@registration_options
def register(name: str, address: str, url: str | None, drain: float, as_json: bool, **options: Any) -> None:
    """Register the program at HOST:PORT as an instance of the service NAME, until SIGTERM or Ctrl-C.

    The address is checked from this machine: others find the instance while the port accepts connections.
    """
    place = _place(address)
    with Signals() as signals, connect(url) as client, _registered(client, name, place, options) as registration:
        click.echo(visible(f"registered {registration.instance} as {name}"))
        while not signals.wait(LOOK):
            pass
        registration.drain(drain)


@services.command(cls=RunsCommand)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
@click.option("--address", required=True, metavar="HOST:PORT", help="Address of COMMAND, as other hosts reach it.")
@registration_options
def run(
    name: str, command: tuple[str, ...], address: str, url: str | None, drain: float, as_json: bool, **options: Any
) -> None:
    """Run COMMAND, and register it as an instance of the service NAME while it runs and accepts connections.

    Signals are passed on to COMMAND. One that ends it is held back for --drain seconds, in which others learn to choose
    other instances.

    Exit codes: the one of COMMAND; 126 it cannot be executed; 127 it does not exist; 128+N signal N ended it; 2 wrong
    call; 69 no node answers.
    """
    place = _place(address)
    supervisor = _DrainingSupervisor()  # it is forked, so nothing may have begun a thread
    with supervisor, Notifier() as notifier:
        try:
            with connect(url) as client, _registered(client, name, place, options) as registration:
                supervisor.drain = lambda: registration.drain(drain)
                code = run_held(
                    supervisor, notifier, command, environment={VARIABLE: url} if url else {},
                    remaining=lambda: FOREVER, lease=LOOK, grace=GRACE, tell=_Reporter(as_json).tell,
                )  # fmt: skip
        except USAGE_ERRORS:
            raise
        except QuorateError as error:
            click.echo(f"Error: {visible(str(error))}", err=True)
            raise SystemExit(EX_UNAVAILABLE) from error
    raise SystemExit(code)


@final
class _DrainingSupervisor(Supervisor):
    """Lets others choose other instances before COMMAND hears that it should end."""

    drain: Callable[[], None] | None = None

    def forward(self, number: int) -> None:
        """Pass a signal on."""
        if number in TERMINATING and self.drain is not None:
            drain, self.drain = self.drain, None
            with contextlib.suppress(QuorateError):  # nobody can be told now
                drain()
        super().forward(number)


class _Reporter:
    """What happens to COMMAND, on standard error: only what people would not know otherwise."""

    def __init__(self, as_json: bool) -> None:
        self._as_json = as_json

    def tell(self, event: str, **fields: Any) -> None:
        if self._as_json:
            print_event(event, err=True, **fields)
        elif event == "failed":
            click.echo(f"quorate: {visible(fields['command'])}: {fields['reason']}", err=True)


def _place(address: str) -> tuple[str, int]:
    found = parse_address(address)
    if found.path is not None:
        raise ConfigError(f"invalid address {address!r}: expected host:port, which other hosts can reach")
    return found.host, found.port


def _registered(client: Client, name: str, place: tuple[str, int], options: dict[str, Any]) -> Any:
    """Register an instance as the options say."""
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
        name, *place, tags=options["tags"], metadata=metadata, weight=options["weight"], check=check,
        timeout=options["timeout"],
    )  # fmt: skip
