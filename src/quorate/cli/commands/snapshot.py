"""``quorate snapshot save`` and ``restore``: back up a cluster, and create a new cluster from a backup."""

from __future__ import annotations

import hashlib
from pathlib import Path

import click
from rich.progress import BarColumn, DownloadColumn, Progress, TransferSpeedColumn

from quorate._process.system import expand_home
from quorate.cli import visible
from quorate.cli.data.backup import save_running
from quorate.cli.inputs.connection import url_option
from quorate.cli.inputs.options import ListOption, PathParam, Seconds, json_option
from quorate.cli.inputs.text import words
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console
from quorate.client.urls import parse_url
from quorate.storage._storage import open_reader
from quorate.storage.meta import SnapshotMeta
from quorate.storage.offline import restore_snapshot, save_snapshot

__all__ = ["snapshot"]


@click.group()
def snapshot() -> None:
    """Save a backup, or restore one into a new cluster."""


@snapshot.command()
@click.argument("paths", nargs=-1, metavar="[DIRECTORY] FILE")
@url_option
@click.option(
    "--timeout",
    type=Seconds(0.0, 86400.0, min_open=True),
    default=5.0,
    show_default=True,
    help="Give up on a member that does not answer for this many seconds.",
)
@json_option
@click.pass_context
def save(ctx: click.Context, paths: tuple[str, ...], url: str | None, timeout: float, as_json: bool) -> None:
    """Save a running cluster, or the data DIRECTORY of a stopped node, to a new FILE, and verify the file.

    \b
      quorate snapshot save --url quorate://10.0.0.1:7400 backup
      quorate snapshot save /var/lib/quorate backup

    The backup of a running cluster has every write that was acknowledged before the command started. It needs operator
    rights. The backup of a directory has every write that its node had received. If a running member has lost its
    files, the backup needs no quorum.
    """
    from quorate.node.cluster.restore import fold

    has_url = ctx.get_parameter_source("url") is click.core.ParameterSource.COMMANDLINE
    paths = tuple(map(expand_home, paths))
    if len(paths) not in ((1,) if has_url else (1, 2)) or Path(paths[-1]).is_dir():
        raise click.UsageError("expected --url URL FILE for a running cluster, or DIRECTORY FILE for a stopped node")
    file = Path(paths[-1])
    if len(paths) == 1:
        meta = _save_running(url, file, timeout)
        last = meta.index
    else:
        click.Path(exists=True, file_okay=False).convert(paths[0], None, ctx)
        meta, last = save_snapshot(paths[0], file, fold=fold)
    if as_json:
        print_json({"file": str(file), "term": meta.term, "index": meta.index, "last": last})
        return
    console().print(f"saved everything up to entry {meta.index} of term {meta.term}")


def _save_running(url: str | None, file: Path, timeout: float) -> SnapshotMeta:
    """Save a running cluster, with a progress bar on a terminal."""
    out = console(stderr=True)
    columns = "saving", BarColumn(), DownloadColumn(binary_units=True), TransferSpeedColumn()
    with Progress(*columns, console=out, transient=True, disable=not out.is_terminal) as bars:
        task = bars.add_task("saving", total=None)

        def show(done: int, total: int) -> None:
            bars.update(task, completed=done, total=total)

        def warn(words: str) -> None:
            click.echo(visible(f"Warning: {words}."), err=True)

        return save_running(parse_url(url), file, timeout=timeout, progress=show, warn=warn)


@snapshot.command()
@click.argument("file", type=PathParam(exists=True, dir_okay=False))
@click.argument("directory", type=PathParam(file_okay=False, has_variables=True))
@click.option("--name", default="", help="Name of the node that the directory is for.")
@click.option("--node", type=click.IntRange(1), help="Id of the node, instead of its name.")
@click.option(
    "--members", cls=ListOption, metavar="NAMES",
    help="All members of the new cluster, by name or by id.  [default: this node alone]",
)  # fmt: skip
@click.option(
    "--cluster",
    metavar="HEX",
    help="Id of the new cluster, 32 hexadecimal digits; the same for each node.  [default: a new one]",
)
@json_option
def restore(
    file: Path,
    directory: Path,
    name: str,
    node: int | None,
    members: str | None,
    cluster: str | None,
    as_json: bool,
) -> None:
    """Restore a snapshot FILE into the data DIRECTORY of a new cluster's node.

    \b
      quorate snapshot restore backup /var/lib/quorate --name a --members a,b,c

    Stop the old cluster first. If the nodes have --peers, restore only one of them, without --members, and start the
    others empty. With a fixed list, run this for each member with the same FILE and --members.
    Revisions and lock tokens continue above those of the old cluster, and of every earlier restore.
    """
    from quorate.node.cluster.restore import first_configuration, fold
    from quorate.store.revisions import revision_clock

    node, voters = assign_ids(name, node, words(members or ""))
    try:
        cluster_id = bytes.fromhex(cluster) if cluster else None
    except ValueError:
        raise click.UsageError(f"invalid --cluster {cluster!r}: expected 32 hexadecimal digits") from None
    configuration = first_configuration(voters.values())
    if cluster_id is None and len(voters) > 1 and file.is_file():
        cluster_id = _cluster_id(file, configuration)
    restored = restore_snapshot(
        file,
        directory,
        node=node,
        name=name,
        cluster=cluster_id,
        configuration=configuration,
        fold=fold,
        base=revision_clock() if len(voters) == 1 else 0,  # several members need the same index
    )
    if as_json:
        print_json(
            {
                "directory": str(directory),
                "cluster": restored.identity.cluster.hex(),
                "node": node,
                "term": restored.term,
                "index": restored.index,
                "from_index": restored.old_index,
            }
        )
        return
    out = console()
    out.print(f"restored everything up to entry {restored.old_index}")
    out.print(f"cluster:  {restored.identity.cluster.hex()}")
    others = [member for member, id in voters.items() if id != node]
    if others:
        option = f" and --cluster {cluster}" if cluster else ""
        out.print(f"Restore {', '.join(others)} with the same file and --members{option}, then start all of them.")


def _cluster_id(file: Path, configuration: bytes) -> bytes:
    """Derive the id from everything that the members must share, so that they refuse a member that differs."""
    with open_reader(str(file.absolute())) as reader:
        shared = f"{reader.meta.cluster.hex()} {reader.meta.term} {reader.meta.index} "
    return hashlib.blake2b(shared.encode() + configuration, digest_size=16).digest()


def assign_ids(name: str, node: int | None, members: list[str]) -> tuple[int, dict[str, int]]:
    """Return this node's id and the id of each member. Names get the same ids as with `quorate serve --members`."""
    if not name and node is None:
        raise click.UsageError("no node given; set --name to the name of the node that will use the directory")
    if not members:
        return node or 1, {name or str(node): node or 1}
    if all(member.isdecimal() for member in members) and name not in members:
        voters = {member: int(member) for member in members}
        if node is None:
            raise click.UsageError(f"--members contains ids, so set --node to this node's id, or use names: {name},…")
    else:
        voters = {member: id for id, member in enumerate(sorted(set(members)), 1)}
        node = voters.get(name) if node is None else node
    if node is None or node not in voters.values() or (name in voters and voters[name] != node):
        raise click.UsageError(f"--members must contain this node, {name or node}")
    return node, voters
