"""``quorate get | put | delete | range | watch``: keys and values from the shell.

Values go in and out as they are, byte for byte; lists are for people, or JSON for programs.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
from typing import Any, Final

import click

from quorate.api.connect import connect
from quorate.api.watch import Event
from quorate.cli.inputs.options import KEY, client_options
from quorate.cli.output.formats import document, print_json, readable
from quorate.cli.output.tables import aligned
from quorate.store import KeyValue

__all__ = ["delete", "get", "put", "range_", "watch"]

VALUE_SHOWN: Final = 60
"""Characters of a value in a list."""
VALUE_SHOWN_MIN: Final = 12
"""The same where the terminal is narrow or the keys are long."""

local_option = click.option("--local", is_flag=True, help="Read from the nearest node, whose copy may be slightly old.")


def _consistency(local: bool) -> Any:
    return "local" if local else "linearizable"


def _described(found: KeyValue, *, value: bool = True) -> dict[str, Any]:
    fields = document(key=found.key, **({"value": found.value} if value else {}))
    return fields | {
        "create_revision": found.create_revision,
        "mod_revision": found.mod_revision,
        "version": found.version,
        "session": found.session,
    }


@click.command()
@click.argument("key", type=KEY)
@local_option
@client_options
def get(key: bytes, local: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Print the value of KEY as it is stored.

    Exit codes: 0 printed; 1 the key does not exist, or the cluster did not answer.
    """
    with connect(url) as client:
        found = client.get(key, consistency=_consistency(local), timeout=timeout)
    if found is None:
        raise click.ClickException(f"no such key: '{readable(key)}'")
    if as_json:
        print_json(_described(found))
        return
    out = sys.stdout.buffer
    out.write(found.value)
    if sys.stdout.isatty() and not found.value.endswith(b"\n"):
        out.write(b"\n")
    out.flush()


@click.command()
@click.argument("key", type=KEY)
@click.argument("value", type=KEY, required=False)
@click.option(
    "--if-revision",
    type=click.IntRange(0),
    metavar="N",
    help="Write only if the key has this mod_revision, or does not exist (0).",
)
@client_options
def put(
    key: bytes, value: bytes | None, if_revision: int | None, url: str | None, timeout: float, as_json: bool
) -> None:
    """Set KEY to VALUE, or without VALUE to what standard input holds, and print the revision.

    An empty standard input is refused; `quorate put KEY ''` stores an empty value.

    Exit codes: 0 done, durably on a majority; 1 not done, or not known: the message says which; also when
    --if-revision does not hold.
    """
    data = _standard_input(key) if value is None else value
    with connect(url) as client:
        if if_revision is None:
            revision = client.put(key, data, timeout=timeout)
        else:
            swap = client.compare_and_set(key, data, if_revision, timeout=timeout)
            if not swap:
                found = f"at revision {swap.revision}" if swap.revision else "missing"
                expected = f"at revision {if_revision}" if if_revision else "missing"
                raise click.ClickException(
                    f"not written: '{readable(key)}' is {found}, not {expected} as --if-revision requires"
                )
            revision = swap.revision
    if as_json:
        print_json({"revision": revision})
    else:
        click.echo(revision)


def _standard_input(key: bytes) -> bytes:
    """The value on standard input. An empty one is refused, because it is mostly an unset variable."""
    if sys.stdin is not None:
        if sys.stdin.isatty():
            click.echo("reading the value from the terminal; finish with Ctrl-D", err=True)
        if data := sys.stdin.buffer.read():
            return data
    name, _, value = readable(key).partition("=")
    example = f"`quorate put {name} {value}`" if name and value else "it after KEY"
    raise click.UsageError(
        f"no value for '{readable(key)}': VALUE is missing and standard input is empty. Write {example}, or '' to "
        "store an empty value"
    )


@click.command()
@click.argument("key", type=KEY, required=False)
@click.option("--prefix", is_flag=True, help="Delete all keys that begin with KEY.")
@click.option("--all", "everything", is_flag=True, help="Delete all keys of the cluster, or of the URL's namespace.")
@client_options
def delete(key: bytes | None, prefix: bool, everything: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Delete KEY, and print how many keys were deleted.

    Exit codes: 0 done, even if the key did not exist; 1 not done, or unknown.
    """
    if everything and (key is not None or prefix):
        raise click.UsageError("--all deletes every key; omit KEY and --prefix")
    if key is None and not everything:
        raise click.UsageError("no KEY given; use --all to delete every key")
    if prefix and not key:
        raise click.UsageError("empty prefix, which matches every key; use --all to delete every key")
    with connect(url) as client:
        if key is None:
            count = client.delete_range(timeout=timeout)
        elif prefix:
            count = client.delete_range(prefix=key, timeout=timeout)
        else:
            count = int(client.delete(key, timeout=timeout))
    if as_json:
        print_json({"deleted": count})
    else:
        click.echo(count)


@click.command("range")
@click.argument("start", type=KEY, default="")
@click.argument("end", type=KEY, default="")
@click.option("--prefix", type=KEY, metavar="KEY", help="List the keys that begin with KEY, instead of START and END.")
@click.option("--limit", type=click.IntRange(0), default=0, help="Maximum number of keys to list.  [default: all]")
@click.option("--count", is_flag=True, help="Print only the number of keys.")
@click.option("--keys-only", is_flag=True, help="Do not print values.")
@local_option
@client_options
def range_(
    start: bytes,
    end: bytes,
    prefix: bytes | None,
    limit: int,
    count: bool,
    keys_only: bool,
    local: bool,
    url: str | None,
    timeout: float,
    as_json: bool,
) -> None:
    """List all keys from START on, in the order of their bytes, up to END, which is not listed.

    `quorate range config/` also lists what sorts after config/. For the keys that begin with it, write
    `quorate range --prefix config/`.

    Exit codes: 0 listed, also if there is none; 1 the cluster did not answer.
    """
    if prefix is not None and (start or end):
        raise click.UsageError("invalid range: give either --prefix, or START and END, not both")
    where = {"prefix": prefix} if prefix is not None else {"start": start, "end": end}
    with connect(url) as client:
        if count:
            number = client.count(**where, consistency=_consistency(local), timeout=timeout)
            print_json({"count": number}) if as_json else click.echo(number)
            return
        found = client.range(**where, limit=limit, consistency=_consistency(local), timeout=timeout)
    if as_json:
        keys = [_described(each, value=not keys_only) for each in found]
        print_json({"revision": found.revision, "more": found.more, "keys": keys})
        return
    head = ["key", *([] if keys_only else ["value"]), "revision", "version"]
    size = _value_room(found) if sys.stdout.isatty() else VALUE_SHOWN
    rows = [
        [
            readable(each.key),
            *([] if keys_only else [_shortened(each.value, size)]),
            str(each.mod_revision),
            str(each.version),
        ]
        for each in found
    ]
    click.echo(aligned([head, *rows], left=1 if keys_only else 2))
    if found.more:
        click.echo(f"only the first {len(found)} keys are shown; raise --limit to see more")


def _value_room(found: list[KeyValue]) -> int:
    """How many characters of each value fit on a line of this terminal, beside the key and the numbers."""
    key = max((len(readable(each.key)) for each in found), default=0)
    room = shutil.get_terminal_size().columns - key - len("  … (1000000 bytes)  revision  version")
    return max(min(room, VALUE_SHOWN), VALUE_SHOWN_MIN)


def _shortened(value: bytes, size: int = VALUE_SHOWN) -> str:
    text = readable(value[:200])
    return text if len(text) <= size and len(value) <= 200 else f"{text[: size - 3]}… ({len(value)} bytes)"


@click.command()
@click.argument("key", type=KEY)
@click.option("--prefix", is_flag=True, help="Watch all keys that begin with KEY.")
@click.option("--revision", type=click.IntRange(0), metavar="N", help="Start after this revision.  [default: now]")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Stop after this many changes.")
@client_options
def watch(
    key: bytes,
    prefix: bool,
    revision: int | None,
    count: int | None,
    url: str | None,
    timeout: float,
    as_json: bool,
) -> None:
    """Print each change of KEY until Ctrl-C. Elections and lost connections do not end it.

    Exit codes: 0 ended by --count or Ctrl-C; 1 the cluster no longer has the changes after --revision, or did not
    answer.
    """
    with (
        contextlib.suppress(KeyboardInterrupt),
        connect(url) as client,
        client.watch(key, prefix=prefix, revision=revision, timeout=timeout) as events,
    ):
        for number, event in enumerate(events, 1):
            if as_json:
                click.echo(json.dumps(_change(event), ensure_ascii=False))
            else:
                value = f" = {_shortened(event.value)}" if event.kind.name == "PUT" else ""
                click.echo(f"{event.revision} {event.kind.name.lower()} {readable(event.key)}{value}")
            if number == count:
                break


def _change(event: Event) -> dict[str, Any]:
    return document(
        kind=event.kind.name.lower(), key=event.key, value=event.value, revision=event.revision, version=event.version,
        session=event.session,
    )  # fmt: skip
