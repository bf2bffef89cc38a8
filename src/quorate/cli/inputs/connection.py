"""The options of commands that connect to a cluster."""

from __future__ import annotations

import click

from quorate.cli.inputs.local_cluster import local_url
from quorate.cli.inputs.options import Seconds, UrlOption, combine, json_option
from quorate.client.urls import VARIABLE

__all__ = ["client_options", "url_option", "wait_option"]

url_option = click.option(
    "--url", cls=UrlOption, envvar=VARIABLE, default=local_url, metavar="URL",
    help="quorate://host:port,host:port, or the URL of PostgreSQL, etcd, ZooKeeper or Consul.  "
    "[default: QUORATE_URL, or `quorate up` in this directory]",
)  # fmt: skip
wait_option = click.option(
    "--wait", type=Seconds(0.0), metavar="SECONDS|inf",
    help="At the start, wait this long for the cluster and the store, then fail. "
    "Meanwhile, /live succeeds and /ready fails.",
)  # fmt: skip
client_options = combine(
    url_option,
    click.option(
        "--timeout", type=Seconds(0.0, 86400.0, min_open=True), default=5.0, show_default=True,
        help="Give up after this many seconds.",
    ),
    json_option,
)  # fmt: skip
