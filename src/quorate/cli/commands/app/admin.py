"""Options and helpers shared by the commands that manage an app."""

from __future__ import annotations

import asyncio
import functools
import json
import os
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorate import aio
from quorate._process.system import expand_home
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.connection import Admin

__all__ = [
    "app_argument",
    "asynchronous",
    "connect_admin",
    "print_value",
    "read_json",
    "report_hidden_parts",
    "report_masks",
    "store_option",
]


app_argument = click.argument("name", metavar="APP")
store_option = click.option(
    "--store", envvar="QUORATE_APP_STORE", default="cluster", metavar="URL",
    help="postgresql://…, or cluster.  [default: QUORATE_APP_STORE, or cluster]",
)  # fmt: skip


def asynchronous[**P](command: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Let click call a coroutine function."""

    @functools.wraps(command)
    def run(*arguments: P.args, **options: P.kwargs) -> None:
        asyncio.run(command(*arguments, **options))

    return run


@asynccontextmanager
async def connect_admin(name: str, url: str | None, timeout: float) -> AsyncIterator[Admin]:
    """Connect to a cluster and one of its apps."""
    from quorate.app.admin.connection import open_admin

    async with aio.connect(url, timeout=timeout) as client, open_admin(client, name) as admin:
        yield admin


def read_json(word: bytes) -> bytes:
    """Return the JSON in ``@FILE``, or in standard input for ``-``, and any other word itself."""
    from quorate.app.values.json import parse_json

    if word != b"-" and not word.startswith(b"@"):
        return word
    source = "standard input" if word == b"-" else os.fsdecode(word[1:])
    try:
        text = sys.stdin.buffer.read() if word == b"-" else Path(expand_home(source)).read_bytes()
        parse_json(text)  # unlike a word, it is never plain text
    except (InvalidArgument, OSError) as error:
        raise InvalidArgument(f"cannot read {source}: {getattr(error, 'strerror', None) or error}") from None
    return text


def print_value(value: Any, *, indent: int | None = 2) -> None:
    """Print a user's value as JSON that cannot control a terminal."""
    text = json.dumps(value, ensure_ascii=False, indent=indent)
    click.echo(text if text.replace("\n", "").isprintable() else json.dumps(value, indent=indent))
    report_masks(text)


def report_masks(shown: object) -> None:
    """Call :func:`report_hidden_parts` if something that the command prints contains the mask."""
    from quorate.app.values.hidden import MASK

    if MASK in str(shown):
        report_hidden_parts()


def report_hidden_parts() -> None:
    """Say once on standard error that the output is not the whole value, because it may be used as input."""
    context = click.get_current_context()
    if not (context.params.get("reveal") or context.meta.get("quorate.has_masked")):
        context.meta["quorate.has_masked"] = True
        advice = "; --reveal prints them" * ("reveal" in context.params)
        click.echo(f"secrets or excluded fields are masked or left out in this output{advice}", err=True)
