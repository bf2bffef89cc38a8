"""``quorate app call``: call a method of a component from the shell."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import click

from quorate import aio
from quorate.cli.commands.app.admin import print_value, read_json, report_hidden_parts
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import KEY
from quorate.cli.output.formats import readable, report_done
from quorate.errors import CallFailed, InvalidArgument, QuorateError

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.model.definition import Definition

__all__ = ["call"]


@click.command()
@click.argument("target", metavar="MODULE:APP")
@click.argument("component")
@click.argument("words", metavar="[KEY] METHOD [JSON]...", type=KEY, nargs=-1, required=True)
@click.option("--idempotency-key", metavar="TEXT", help="Make it safe to repeat the command for an idempotent call.")
@click.option("--reveal", is_flag=True, help="Print the secrets and excluded fields of the result.")
@client_options
def call(
    target: str, component: str, words: tuple[bytes, ...], idempotency_key: str | None, reveal: bool,
    url: str | None, timeout: float, as_json: bool,
) -> None:  # fmt: skip
    """Call a method, and print its result as JSON.

    Each argument is JSON or NAME=JSON. Plain text needs no quotes, unless it looks like JSON: write '"10115"'. For
    a parameter that does not take text, @FILE reads JSON from a file, and - from standard input. A singleton has no
    KEY, and the KEY of a daemon is the name of its node or worker. A stream prints one line for each value. Secrets
    are masked, and excluded fields are left out.
    """
    from quorate.app.admin.arguments import parse_arguments
    from quorate.app.admin.connection import listed
    from quorate.app.values.hidden import conceal
    from quorate.app.values.json import to_json
    from quorate.cli.commands.app.loading import load

    program = load(target)
    definition = program.definitions.get(component)
    if definition is None:
        raise InvalidArgument(f"unknown component {component!r}; expected one of {listed(program.definitions)}")
    key, *rest = (b"", *words) if definition.declaration.kind == "singleton" else words
    if not rest or readable(rest[0]) not in definition.methods:
        problem = f"unknown method {readable(rest[0])!r}" if rest else "KEY or METHOD is missing"
        raise InvalidArgument(f"{problem}; the methods of {component} are {listed(definition.methods)}")
    method = definition.methods[readable(rest[0])]
    destination = _parse_destination(definition, key)
    try:
        arguments = parse_arguments(method, rest[1:], read_json)
    except InvalidArgument as error:
        if not definition.is_workflow or method.name in ("start", "execute"):
            raise
        # The other methods of a run take arguments that only the Python handle knows how to make.
        raise InvalidArgument(
            f"{error}; use `quorate app runs show {program.name} {component} ID` to see a run and its result, "
            "or `quorate app runs --help` to find the other commands for runs"
        ) from None

    def show(result: Any) -> None:
        data = method.encode_result(result)
        value = to_json(data if reveal else conceal(data))
        if value != to_json(data):
            report_hidden_parts()
        print_value({"result": value} if as_json else value, indent=None if method.is_stream else 2)

    async def run() -> None:
        async with aio.connect(url, timeout=timeout) as client, program.connect(client):
            reference = definition.reference(**destination, timeout=timeout, idempotency_key=idempotency_key)
            send = reference.caller.stream if method.is_stream else reference.caller.call
            outcome = send(reference, method if reveal else method.with_concealed_results(), arguments, {})
            if method.is_stream:
                async for value in outcome:
                    show(value)
            elif method.is_cast:
                await outcome
                report_done(as_json, "sent")
            else:
                show(await outcome)

    try:
        asyncio.run(run())
    except Exception as error:
        if not isinstance(error, QuorateError) and isinstance(error.__cause__, CallFailed):  # declared with @app.error
            raise error.__cause__ from None
        raise


def _parse_destination(definition: Definition, key: bytes) -> dict[str, Any]:
    from quorate.app.admin.handler import parse_key

    kind = definition.declaration.kind
    if kind.startswith("daemon"):
        return {"key": None, kind.removeprefix("daemon per "): readable(key)}
    return {"key": definition.decode_key(parse_key(definition, key))}
