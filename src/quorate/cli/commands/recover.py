"""``quorate recover --force-new-cluster``: create a working cluster from one survivor, running or not."""

from __future__ import annotations

import contextlib
from pathlib import Path

import click

from quorate.cli.inputs.options import PathParam, Seconds, UrlOption
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console
from quorate.errors import StorageError
from quorate.storage.offline import recover as recover_directory

__all__ = ["recover"]


@click.command()
@click.argument("directory", type=PathParam(exists=True, file_okay=False), required=False)
@click.option(
    "--url", cls=UrlOption, metavar="URL", help="Recover a running node that has --peers. QUORATE_URL is never used."
)
@click.option("--force-new-cluster", "force", is_flag=True, help="Required, because it abandons the old cluster.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--timeout", type=Seconds(0.0, 86400.0, min_open=True), default=600.0, show_default=True,
    help="With --url: how many seconds to wait for the new cluster.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print JSON for programs; implies --yes.")
def recover(directory: Path | None, url: str | None, force: bool, yes: bool, timeout: float, as_json: bool) -> None:
    """Create a new cluster from a survivor: the running node at --url, or the DIRECTORY of a stopped one.

    Use this only if a majority of the voters is permanently lost. While a majority is up, replace the lost members
    instead, which loses nothing.

    Everything that the survivor received is kept. Writes that only the lost members received are gone. The cluster gets
    a new id, and revisions and lock tokens continue far above the old ones. The old files are kept under another name.
    """
    if (directory is None) == (not url):
        raise click.UsageError("give either the DIRECTORY of a stopped node, or the --url of a running one")
    if not force:
        raise click.UsageError("this abandons the old cluster; read --help, then add --force-new-cluster")
    if directory is not None:
        _recover_directory(directory, yes=yes, as_json=as_json)
        return
    from quorate.cli.data.survivor import recover_survivor

    recover_survivor(str(url), yes=yes or as_json, timeout=timeout, as_json=as_json)


def _recover_directory(directory: Path, *, yes: bool, as_json: bool) -> None:
    from quorate.node.autopilot.files import is_copied, note_recovery
    from quorate.node.cluster.restore import fold, sole_voter
    from quorate.store.revisions import revision_clock

    if not (yes or as_json):
        click.confirm(
            "Acknowledged writes that only other members had will be lost. Stop the remaining members of the old "
            "cluster first, and choose the directory with the most log entries. Continue?",
            abort=True,
        )
    is_copy = False
    with contextlib.suppress(StorageError):  # the recovery reports the damage that matters
        is_copy = is_copied(directory)
    cluster = recover_directory(directory, configuration=sole_voter, fold=fold, base=revision_clock())
    with contextlib.suppress(StorageError):  # a damaged record only keeps the old members from following
        note_recovery(directory, Path(str(cluster.kept)), is_copy=is_copy)
    uncommitted = cluster.old_index - cluster.old_commit
    if as_json:
        print_json(
            {
                "directory": str(directory),
                "kept": cluster.kept,
                "cluster": cluster.identity.cluster.hex(),
                "node": cluster.identity.node,
                "incarnation": f"{cluster.identity.incarnation:016x}",
                "term": cluster.term,
                "index": cluster.index,
                "old_index": cluster.old_index,
                "old_commit": cluster.old_commit,
            }
        )
        return
    out = console()
    out.print(f"New cluster {cluster.identity.cluster.hex()}, with node {cluster.identity.node} as its only member")
    out.print(f"It contains everything that this node had received, up to entry {cluster.old_index}.")
    if uncommitted > 0:
        out.print(
            f"The last {uncommitted} entries were not known to be committed. They are kept, and are committed now."
        )
    out.print("Writes that only other members had received are lost, also if those members still run.")
    if is_copy:
        out.print("The directory is a copy, so the new cluster is a separate one, and no old member joins it.")
    out.print(f"The old directory was renamed to {cluster.kept}. Start this node, and others only when it answers.")
