"""``quorate secret``: create a cluster secret, derive grants for clients, and show what a file allows.

These commands work only on files. csrc/secret.h describes the file format, and csrc/identity.h the identities.
"""

from __future__ import annotations

import os
import re
import secrets
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

import click

from quorate._process.system import sync_file
from quorate.cli import visible
from quorate.cli.inputs.options import PathParam, json_option
from quorate.cli.inputs.settings import setting
from quorate.cli.output.formats import print_json
from quorate.engine._engine import Secret
from quorate.errors import ConfigError, InvalidArgument
from quorate.storage.whole_file import whole_file

__all__ = ["secret"]

IDENTITY_BYTES_MAX: Final = 512
"""The maximum size of a grant's encoded name and rights."""
RESERVED_NAME: Final = "cluster"
"""The name of a client that uses the cluster secret itself."""


@click.group()
def secret() -> None:
    """Create a cluster secret, and grants for its clients.

    Every node gets the same secret. A client gets a grant, which allows what you choose and nothing else.
    """


def write_secret(path: Path, line: str, *, add: bool = False, advice: str) -> None:
    """Write a line to a file that only its owner can read. Without ``add``, an existing file is an error."""
    refusal = ConfigError(f"{path} already exists, and secrets are never overwritten; {advice}")
    data = f"{line}\n".encode("ascii")
    try:
        if add:
            _append(path, data)
        else:
            with whole_file(path, if_exists=refusal) as temporary:
                temporary.write_bytes(data)
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None


def _append(path: Path, data: bytes) -> None:
    """Append all of the data or nothing. A new file would not have the owner and the mounts that nodes rely on."""
    with path.open("ab", buffering=0) as file:
        size = file.tell()
        try:
            while data:
                data = data[file.write(data) :]
            sync_file(file.fileno())
        except BaseException:
            file.truncate(size)
            raise


@secret.command()
@click.argument("file", type=PathParam(has_variables=True))
@click.option(
    "--add", is_flag=True, help="Add a second secret to FILE, as the first step of replacing the current one."
)
def new(file: Path, add: bool) -> None:
    """Write a new secret for a cluster to FILE.

    Copy the file to every node. Anyone who has it controls the cluster.
    """
    if add and not Secret(file).is_cluster:
        raise ConfigError(f"{file} contains a grant; --add works only on the secret of a cluster")
    advice = "choose another name, or replace the secret of a running cluster, which begins with --add"
    line_end = "\n" if add and not file.read_bytes().endswith(b"\n") else ""
    write_secret(file, f"{line_end}quorate1 cluster {secrets.token_hex(32)}", add=add, advice=advice)
    click.echo(f"{'added a secret to' if add else 'wrote'} {file}: {Secret(file).lines[-1][0]}")


def identity_of(key_id: str, name: str, read: tuple[str, ...], write: tuple[str, ...], *, operator: bool) -> str:
    """Return the identity of a grant, or raise InvalidArgument that says what to change.

    >>> identity_of("0123abcd", "billing", (), ("billing/", "a b"), operator=False)
    'quorate1 0123abcd client billing w=billing/ w=a%20b'
    """
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", name) or name == RESERVED_NAME:
        raise InvalidArgument(
            f"invalid name {name!r}: expected 1 to 64 letters, digits, '.', '_' or '-', and not {RESERVED_NAME!r}"
        )
    if operator and (read or write):
        raise InvalidArgument("--operator allows everything; omit --read and --write")
    if not (operator or read or write):
        raise InvalidArgument("this grant would allow nothing; add --read PREFIX, --write PREFIX or --operator")
    rights = ["o"] if operator else []
    rights += [
        f"{right}={quote(os.fsencode(prefix))}"
        for right, prefixes in (("r", read), ("w", write))
        for prefix in prefixes
    ]
    identity = " ".join(["quorate1", key_id, "client", name, *rights])
    if len(identity) > IDENTITY_BYTES_MAX or len(rights) > 64:
        raise InvalidArgument(
            f"too many rights: {len(identity)} bytes, at most {IDENTITY_BYTES_MAX} fit; use a common prefix"
        )
    return identity


@secret.command()
@click.argument("name")
@setting(
    "--secret", type=PathParam(has_variables=True), metavar="FILE", required=True, help="File with the cluster secret."
)
@click.option("--read", multiple=True, metavar="PREFIX", help="Allow reading keys with this prefix. Can be repeated.")
@click.option(
    "--write",
    multiple=True,
    metavar="PREFIX",
    help="Allow reading, writing and locking under this prefix. Can be repeated.",
)
@click.option("--operator", is_flag=True, help="Allow everything except joining the cluster as a node.")
@click.option(
    "-o",
    "--output",
    type=PathParam(has_variables=True),
    required=True,
    metavar="OUT",
    help="Write the grant to this file.",
)
def grant(name: str, secret: Path, read: tuple[str, ...], write: tuple[str, ...], operator: bool, output: Path) -> None:
    """Create a grant for the client NAME. For example:

        quorate secret grant billing --secret cluster.key --write billing/ -o billing.key

    An empty PREFIX means every key. To revoke the grant, add the line `refuse NAME` to the secret on each node.
    """
    cluster = Secret(secret)
    if not cluster.is_cluster:
        raise ConfigError(f"{secret} contains a grant, which cannot create other grants; use the secret of the cluster")
    if name in cluster.refused:
        raise ConfigError(
            f"{secret} revokes the grants of {name!r}; choose another name, or remove the line `refuse {name}` on each "
            "node"
        )
    identity = identity_of(cluster.lines[0][0], name, read, write, operator=operator)
    key = cluster.derive(identity.encode()).hex()
    write_secret(output, f"{identity} {key}", advice="choose another name, or remove it")
    click.echo(f"wrote {output}: {describe_rights(identity)}")


def describe_rights(identity: str | None) -> str:
    """Describe what one line of a secret file allows."""
    if identity is None:
        return "secret of a cluster: allows everything, also joining it as a node"
    _, _, _, name, *rights = identity.split(" ")
    phrases = [
        "everything" if right == "o" else f"{'read' if right[0] == 'r' else 'write'} {unquote(right[2:])!r}"
        for right in rights
    ]
    return visible(f"grant for {name}: {', '.join(phrases)}")


@secret.command()
@click.argument("file", type=PathParam(has_variables=True))
@json_option
def show(file: Path, as_json: bool) -> None:
    """Show what FILE allows, without the key itself.

    Files of one cluster have the same id. The first line is the one in use.
    """
    loaded = Secret(file)
    if as_json:
        print_json([{"id": id, "identity": identity} for id, identity in loaded.lines])
        return
    for id, identity in loaded.lines:
        click.echo(f"{id}  {describe_rights(identity)}")
    for name in loaded.refused:
        if loaded.is_cluster:
            click.echo(visible(f"revoked: grants of {name}"))
        else:
            click.echo(visible(f"not revoked: {name}; move `refuse {name}` to the cluster's secret on each node"))
