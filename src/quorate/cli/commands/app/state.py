"""``quorate app keys``, ``state``, ``reminders``, ``messages`` and ``remove``."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli import visible
from quorate.cli.commands.app.admin import (
    app_argument,
    asynchronous,
    connect_admin,
    print_value,
    read_json,
    report_masks,
    store_option,
)
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import KEY, single_option
from quorate.cli.output.formats import print_json, readable, readable_key, report_done
from quorate.cli.output.tables import console, fitted
from quorate.errors import InvalidArgument, QuorateError, Rejected

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.connection import Admin
    from quorate.app.admin.state import Document, Inspector, Stored
    from quorate.app.state.store import Address

__all__ = ["STATE_COMMANDS", "after_option", "limit_option", "print_page", "shown_key"]

key_argument = click.argument("key", type=KEY, required=False)
limit_option = click.option(
    "--limit", type=click.IntRange(1, 1000), default=100, show_default=True, help="Rows per page."
)
after_option = click.option("--after", metavar="CURSOR", help="Continue after the page that returned this cursor.")
map_option = single_option("--map", "map_name", metavar="NAME", help="Use this map of the key instead of its value.")
item_option = single_option("--item", metavar="KEY", help="Use this item of the map.")
if_value_option = click.option(
    "--if-value", type=KEY, metavar="JSON|@FILE", help="Change nothing unless this is still the stored value."
)


@asynccontextmanager
async def _inspect(
    name: str, store: str, url: str | None, timeout: float, reveal: bool = False
) -> AsyncIterator[Inspector]:
    from quorate.app.admin.readers import open_reader
    from quorate.app.admin.state import Inspector

    async with connect_admin(name, url, timeout) as admin, open_reader(admin, store) as reader:
        yield Inspector(admin, reader, reveals=reveal)


async def _scope(inspector: Inspector, component: str | None, key: bytes | None) -> Address | str | None:
    from quorate.app.admin.state import find_address

    return component if component is None or key is None else await find_address(inspector.admin, component, key)


def shown_key(row: Document) -> str:
    """Return the key of a row for a terminal."""
    from quorate.app.values.json import key_of

    return readable_key(key_of(row))


def _subject(row: Document) -> str:
    return f"{row['component']} {shown_key(row)}".rstrip()


def print_page(
    page: Document, as_json: bool, noun: str, columns: list[str], rows: list[list[Any]], *, wrapped: str = "error"
) -> None:
    """Print a page as JSON, or its rows as a table."""
    report_masks(page if as_json else rows)
    if as_json:
        print_json(page)
    elif rows:
        out = console()
        cells = [[visible("" if cell is None else str(cell)) for cell in row] for row in rows]
        spare = [column for column in ("sent", "failures") if column in columns]
        out.print(fitted(out, columns, cells, left=len(columns), spare=spare, wrapped=wrapped))
        _print_cursor(page)
    else:
        click.echo(f"no {noun}")


def _print_cursor(page: Document) -> None:
    if page["next"] is not None:
        click.echo(f"there are more: continue with --after {page['next']}", err=True)


@click.command()
@app_argument
@click.argument("component")
@click.option("--prefix", type=KEY, default="", help="List only the keys that start with this prefix.")
@limit_option
@after_option
@store_option
@client_options
@asynchronous
async def keys(component: str, prefix: bytes, limit: int, after: str | None, as_json: bool, **target: Any) -> None:
    """List the stored keys of COMPONENT."""
    async with _inspect(**target) as inspector:
        page = await inspector.keys(component, prefix, after, limit)
    rows = [[shown_key(row), row["slot"], row["owner"]] for row in page["keys"]]
    print_page(page, as_json, "keys", ["key", "slot", "owner"], rows)


@click.group()
def state() -> None:
    """Read and repair the state of a key.

    A singleton has no KEY. The KEY of a daemon is the name of its node or worker.
    """


def _check_item(map_name: str | None, item: str | None) -> None:
    if item is not None and map_name is None:
        raise InvalidArgument("--item names an item of a map: add --map NAME")


@state.command("get")
@app_argument
@click.argument("component")
@key_argument
@map_option
@item_option
@click.option("--reveal", is_flag=True, help="Print secrets and excluded fields instead of their masks.")
@limit_option
@after_option
@store_option
@client_options
@asynchronous
async def get_state(
    component: str, key: bytes | None, map_name: str | None, item: str | None, limit: int, after: str | None,
    as_json: bool, **target: Any,
) -> None:  # fmt: skip
    """Print the stored value of KEY as JSON.

    Exit codes: 0 there is a value; 1 there is none.
    """
    from quorate.app.admin.state import find_address

    _check_item(map_name, item)
    async with _inspect(**target) as inspector:
        address = await find_address(inspector.admin, component, key)
        if map_name is None:
            document = await inspector.state(address)
            missing = f"{_subject(document)} has no stored value"
        elif item is not None:
            items = (await inspector.items(address, map_name, item, None, 1))["items"]
            document = {"has_value": item in items, "value": items.get(item)}
            missing = f"the map {map_name!r} has no item {item!r}"
        else:
            page = await inspector.items(address, map_name, "", after, limit)
            print_value(page if as_json else page["items"])
            if not as_json:
                _print_cursor(page)
            return
    if as_json or document["has_value"]:
        print_value(document if as_json else document["value"])
    if document.get("maps") and not as_json:
        click.echo(visible(f"maps, which --map shows: {', '.join(document['maps'])}"), err=True)
    if not document["has_value"]:
        raise Rejected(missing)


@state.command("set")
@app_argument
@click.argument("component")
@click.argument("words", metavar="[KEY] JSON|@FILE", type=KEY, nargs=-1, required=True)
@map_option
@item_option
@click.option("--schema", type=click.IntRange(0, 2**31), help="Schema of the value.  [default: the old value's]")
@if_value_option
@click.option("--if-missing", is_flag=True, help="Change nothing if there is a stored value.")
@client_options
def set_state(
    words: tuple[bytes, ...], map_name: str | None, item: str | None, schema: int | None, **options: Any
) -> None:
    """Replace the value of KEY.

    If JSON is -, the value is read from standard input. State declares no type, so put a Decimal in double quotes. The
    owner of KEY lets running calls finish, stores the value, and starts a new instance. To keep what calls write
    meanwhile, pass the output of `state get` to --if-value. A secret left masked in JSON keeps its stored value.

    Exit codes: 0 the value is stored; 1 the condition does not hold, or the command has failed.
    """
    from quorate.app.values.json import from_json, parse_json

    if len(words) > 2:
        raise InvalidArgument("too many arguments: put single quotes around the JSON")
    if map_name is not None and (item is None or schema is not None):
        raise InvalidArgument("a map is set item by item, and has no schema: write --map NAME --item KEY")
    value = from_json(parse_json(read_json(words[-1]), is_shell=True))
    _write(words[0] if len(words) == 2 else None, value, schema, map_name, item, **options)


@state.command("delete")
@app_argument
@click.argument("component")
@key_argument
@map_option
@item_option
@if_value_option
@client_options
def delete_state(**options: Any) -> None:
    """Delete the value of KEY, a map, or an item.

    Everything else stays, as with self.state.delete(). The owner of KEY starts a new instance.
    """
    _write(value=None, schema=None, if_missing=False, **options)


@asynchronous
async def _write(
    key: bytes | None, value: bytes | None, schema: int | None, map_name: str | None, item: str | None, component: str,
    if_value: bytes | None, if_missing: bool, as_json: bool, **target: Any,
) -> None:  # fmt: skip
    from quorate.app.admin.edits import find_kept_parts, has_masks, restore_hidden_parts
    from quorate.app.admin.requests import Write, WriteIf, digest_of
    from quorate.app.admin.state import find_address

    _check_item(map_name, item)
    if if_value is not None and if_missing:
        raise InvalidArgument("choose either --if-value or --if-missing")
    if if_value is not None and map_name is not None and item is None:
        raise InvalidArgument("--if-value compares one value: add --item KEY")
    expected = None if if_value is None else _read_expected(if_value)
    part = "value" if map_name is None else f"map {map_name!r}" if item is None else f"item {item!r}"
    subject = f"the {part} of {component} {readable(key or b'')}".rstrip()
    async with connect_admin(**target) as admin:
        address = await find_address(admin, component, key)
        has_condition = if_missing or expected is not None
        is_conditional = has_condition or (value is not None and has_masks(value))
        try:
            before = await _find(admin, address, map_name, item)
        except QuorateError:
            if is_conditional:
                raise
            before = None  # it is needed only for the report, and the owner may still be able to write
        if before is not None and has_condition:
            _check_expected(subject, before.value, expected)
        kept = []
        if before is not None and value is not None:
            edited, value = value, restore_hidden_parts(value, before.value)
            kept = find_kept_parts(edited, value)
        if before is None or not is_conditional:
            await admin.change(Write(address, value, schema, map_name, item))
        else:
            await admin.change(WriteIf(address, value, schema, map_name, item, digest=digest_of(before.value)))
    _report_write(as_json, subject, before, kept, is_deletion=value is None)


async def _find(admin: Admin, address: Address, map_name: str | None, item: str | None) -> Stored:
    from quorate.app.admin.readers import open_reader
    from quorate.app.admin.state import Inspector

    async with open_reader(admin) as reader:
        return await Inspector(admin, reader).find(address, map_name, item)


def _read_expected(text: bytes) -> bytes:
    from quorate.app.values.json import from_json, parse_json

    try:
        return from_json(parse_json(read_json(text), is_shell=True))
    except InvalidArgument as error:
        raise InvalidArgument(f"cannot read --if-value: {error}") from None


def _check_expected(subject: str, stored: bytes | None, expected: bytes | None) -> None:
    """Compare two values as `state get` shows them, regardless of the order of their fields."""
    from quorate.app.values.json import show, to_json

    def text_of(data: bytes | None, convert: Callable[[bytes], Any]) -> str | None:
        return None if data is None else json.dumps(convert(data), sort_keys=True)

    if text_of(expected, to_json) not in (text_of(stored, show), text_of(stored, to_json)):
        problem = "does not exist" if stored is None else "exists" if expected is None else "differs from --if-value"
        raise Rejected(f"{subject} {problem}, so nothing was written: read it again with `quorate app state get`")


def _report_write(as_json: bool, subject: str, before: Stored | None, kept: list[str], *, is_deletion: bool) -> None:
    """Confirm a change, and say if its target did not exist, because a name may have been mistyped."""
    missing = before and before.missing
    text = f"{'deleted' if is_deletion else 'stored'} {subject}"
    if before is None:
        text += "; whether it existed could not be read"
    elif missing and is_deletion:
        text = f"nothing to delete: {subject} does not exist"
    elif missing:
        text += f"; this created a new {missing}"
    fields: dict[str, Any] = {} if is_deletion else {"created": missing}
    if kept:
        text, fields["kept"] = f"{text}; kept the stored secrets of {', '.join(kept)}", kept
    report_done(as_json, text, existed=None if before is None else not missing, **fields)


@click.command()
@app_argument
@click.argument("component", required=False)
@key_argument
@limit_option
@after_option
@store_option
@client_options
@asynchronous
async def reminders(
    component: str | None, key: bytes | None, limit: int, after: str | None, as_json: bool, **target: Any
) -> None:
    """List the reminders of APP, COMPONENT or KEY."""
    async with _inspect(**target) as inspector:
        page = await inspector.reminders(await _scope(inspector, component, key), after, limit)
    rows = [[row["component"], shown_key(row), row["name"], row["due"]] for row in page["reminders"]]
    print_page(page, as_json, "reminders", ["component", "key", "reminder", "due"], rows)


@click.command()
@app_argument
@click.argument("component", required=False)
@key_argument
@single_option("--retry", metavar="ID", help="Resend this message now; `all` resends the ones that were set aside.")
@single_option("--drop", metavar="ID", help="Delete this message; `all` deletes the ones that were set aside.")
@click.option("--waiting", is_flag=True, help="Let `all` include the messages that wait for their receivers.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask before retrying a message that later ones have overtaken.")
@limit_option
@after_option
@store_option
@client_options
@asynchronous
async def messages(
    component: str | None, key: bytes | None, retry: str | None, drop: str | None, limit: int, after: str | None,
    waiting: bool, yes: bool, as_json: bool, **target: Any,
) -> None:  # fmt: skip
    """List, retry or drop undelivered messages.

    COMPONENT and KEY select the sender. Messages that were set aside are listed before pending ones.
    """
    if retry is not None and drop is not None:
        raise InvalidArgument("choose either --retry or --drop")
    id = retry if drop is None else drop
    id = None if id is None else id.strip().lower()
    has_limit = click.get_current_context().get_parameter_source("limit") is click.core.ParameterSource.COMMANDLINE
    if id == "all" and (has_limit or after is not None):
        raise InvalidArgument("--limit and --after do not narrow `all`: leave them out, and pass COMPONENT or KEY")
    if waiting and id != "all":
        raise InvalidArgument("--waiting belongs to `--drop all` or `--retry all`: add one of them, or leave it out")
    async with _inspect(**target) as inspector:
        scope = await _scope(inspector, component, key)
        if id is not None:
            if retry is not None:
                _warn_of_order(await inspector.overtaken(scope, id), asks=not yes and sys.stdin.isatty())
            count = await inspector.settle(scope, id, "drop" if drop else "retry", waiting=waiting)
            if drop is not None and id == "all" and not waiting and await inspector.has_waiting(scope):
                click.echo(
                    "Messages that wait for their receivers were kept; add --waiting to drop them too.", err=True
                )
            report_done(as_json, f"{'dropped' if drop else 'retrying'} {_counted(count, 'messages')}", messages=count)
            return
        page = await inspector.messages(scope, after, limit)
    rows = [
        [row["id"], row["state"], _subject(row), f"{_subject(row['to'])}: {row['method']}()", row["sent_at"],
         row["failures"], row["error"]]
        for row in page["messages"]
    ]  # fmt: skip
    print_page(page, as_json, "messages", ["id", "state", "from", "to", "sent", "failures", "error"], rows)


def _warn_of_order(overtaken: list[Document], *, asks: bool) -> None:
    """Say that a retry changes the order of messages. Only a person at a terminal is asked, so scripts keep working."""
    if not overtaken:
        return
    row = overtaken[0]
    others = f" (and {len(overtaken) - 1:,} more)" if len(overtaken) > 1 else ""
    warning = (
        f"Later messages have overtaken {row['method']}() from {_subject(row)} to {_subject(row['to'])}{others}. A "
        "retry runs after them, out of order; drop the message if they have made it obsolete."
    )
    click.echo(visible(warning), err=True)
    if asks:
        click.confirm("Retry anyway?", abort=True, err=True)


@click.command()
@app_argument
@click.argument("component", required=False)
@single_option("--job", metavar="JOB", help="Remove the record of this job.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@store_option
@client_options
def remove(component: str | None, job: str | None, yes: bool, store: str, as_json: bool, **target: Any) -> None:
    """Permanently remove APP, a COMPONENT or a job.

    The command lists what it will remove and asks for confirmation. It refuses while a worker declares the target.
    """
    from quorate.app.admin.removal import open_removal

    if component is not None and job is not None:
        raise InvalidArgument("choose either COMPONENT or --job")

    async def survey() -> tuple[str, str | None, dict[str, int]]:
        async with connect_admin(**target) as admin, open_removal(admin, store, component, job) as removal:
            return removal.target, removal.untouched, await removal.count()

    async def run() -> None:
        async with connect_admin(**target) as admin, open_removal(admin, store, component, job) as removal:
            await removal.run()

    subject, untouched, counts = asyncio.run(survey())
    contents = "its history" if job else ", ".join(_counted(count, noun) for noun, count in counts.items())
    detail = f" with {contents}" if untouched is None else f". You have to delete its rows in {untouched} yourself"
    click.echo(visible(f"This removes {subject}{detail}."), err=True)
    if not yes:
        click.confirm("It cannot be undone. Continue?", abort=True, err=True)
    asyncio.run(run())
    report_done(as_json, f"removed {subject}", **counts)


def _counted(count: int, plural: str) -> str:
    return f"{count:,} {plural[:-1] if count == 1 else plural}"


STATE_COMMANDS: Final = (keys, state, reminders, messages, remove)
