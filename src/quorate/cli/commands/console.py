"""``quorate console``: serve the web console."""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import secrets
import signal
import socket
import sys
import threading
from typing import Final

import click

from quorate._process.system import die_with_parent
from quorate.backends.urls import is_service_url
from quorate.cli.inputs.connection import client_options, wait_option
from quorate.cli.output.logs import configure_logging
from quorate.engine.addresses import Address, listen_on, parse_address
from quorate.errors import ConfigError, Unreachable

__all__ = ["console"]

HOST: Final = "127.0.0.1"
PORT: Final = 7490
SURVEY_SECONDS: Final = 2.0


@click.command()
@click.option(
    "--listen", metavar="HOST:PORT", help=f"Address to listen on.  [default: {HOST}:{PORT}, or any free port]"
)
@click.option("--insecure", is_flag=True, help="Allow a non-loopback --listen, for containers. There is no TLS.")
@click.option("--allow-actions", is_flag=True, help="Enable actions, such as pause, cancel, resume and drain.")
@click.option(
    "--store", envvar="QUORATE_APP_STORE", default="cluster", metavar="URL",
    help="The database to read while an app has no worker.  [default: QUORATE_APP_STORE, or cluster]",
)  # fmt: skip
@wait_option
@click.option("--http", metavar="ADDRESS", help="Serve /live and /ready at this address.")
@click.option("--parent", type=int, hidden=True)
@client_options
def console(
    listen: str | None, insecure: bool, allow_actions: bool, store: str, parent: int | None, url: str | None,
    wait: float | None, http: str | None, timeout: float, as_json: bool,
) -> None:  # fmt: skip
    """Show the cluster and its apps in a browser, until Ctrl-C.

    Open the link that it prints. The link contains a token, which changes at each start.
    """
    import asyncio

    from quorate import aio
    from quorate.cli.commands.status import query_members

    if parent is not None:
        die_with_parent(parent)
    try:
        importlib.import_module("quorate.console")
    except ImportError as error:
        raise ConfigError(str(error)) from None
    from quorate.cli.processes.waiting import wait_for_store
    from quorate.console.guard import LOOPBACK
    from quorate.console.server import open_server

    has_started = threading.Event()

    async def serve(listener: socket.socket) -> None:
        if wait:
            await wait_for_store(url, store, "", wait)
        token, address = secrets.token_urlsafe(24), Address(*listener.getsockname()[:2])
        survey = None if is_service_url(url) else functools.partial(query_members, url, min(timeout, SURVEY_SECONDS))
        async with aio.connect(url, timeout=timeout) as client:
            link = f"http://{address if LOOPBACK.fullmatch(str(address)) else f'{HOST}:{address.port}'}/?token={token}"
            click.echo(json.dumps({"url": link}) if as_json else f"console: {link}")
            async with open_server(client, survey, token=token, allow_actions=allow_actions, store=store) as server:
                has_started.set()
                await server.serve([listener])

    configure_logging(sys.stderr, level="info" if parent is None else "error", log_format="text")
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell ignores it for commands in the background
    with _listen(listen, insecure) as listener, _probes(http, has_started), contextlib.suppress(KeyboardInterrupt):
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or each body waits for the ACK of its headers
        asyncio.run(serve(listener))


def _probes(address: str | None, has_started: threading.Event) -> contextlib.AbstractContextManager[object]:
    """Return the server for ``--http``. The console stays ready in a later outage, because its pages explain it."""
    from quorate.node.reports.health import Health

    def ready(timeout: float) -> None:
        if not has_started.is_set():
            raise Unreachable("the console is starting, or waits for its store")

    if address is None:
        return contextlib.nullcontext()
    return Health(address, live=lambda: True, ready=ready, metrics=lambda: b"")


def _listen(text: str | None, insecure: bool) -> socket.socket:
    if text is None:
        with contextlib.suppress(ConfigError):
            return listen_on(Address(HOST, PORT))
        text = "0"
    address = parse_address(f"{HOST}:{text}" if text.isdecimal() else text, any_port=True)
    if address.path is not None or not (insecure or address.is_local()):
        raise ConfigError(
            f"cannot listen on {address}: use {HOST}:PORT with an SSH tunnel, or --insecure in a container"
        )
    return listen_on(address, insecure=insecure)
