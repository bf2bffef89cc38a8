"""``quorate recover --force-new-cluster DIR``: create a working cluster from one surviving data directory."""

from __future__ import annotations

from pathlib import Path

import click

from quorate.cli.inputs.options import PathParam
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console
from quorate.storage.directory import Identity
from quorate.storage.offline import clock_index
from quorate.storage.offline import recover as recover_directory

__all__ = ["recover"]


@click.command()
@click.argument("directory", type=PathParam(exists=True, file_okay=False))
@click.option("--force-new-cluster", "force", is_flag=True, help="Required, because it abandons the old cluster.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON for programs; implies --yes.")
def recover(directory: Path, force: bool, yes: bool, as_json: bool) -> None:
    """Create a new single-member cluster from the only data DIRECTORY that survived.

    Use this only if a majority of the members is permanently lost. While a majority is up, replace the lost members
    instead, which loses nothing.

    Everything that this member received is kept. Writes that only the lost members received are gone. The cluster gets
    a new id, and revisions and lock tokens continue far above the old ones. The old directory is kept under another
    name.
    """
    from quorate.cli.data.offline import first_configuration, fold, warn_of_fixed_gap

    if not force:
        raise click.UsageError("this abandons the old cluster; read --help, then add --force-new-cluster")
    if not (yes or as_json):
        click.confirm(
            "Acknowledged writes that only the lost members had will be lost. Stop the remaining members of the "
            "old cluster first. Continue?",
            abort=True,
        )

    def single_member(identity: Identity) -> bytes:
        return first_configuration([identity.node], incarnations=[(identity.node, identity.incarnation)])

    base = clock_index()
    cluster = recover_directory(directory, configuration=single_member, fold=fold, base=base)
    if cluster.old_index >= base:
        warn_of_fixed_gap(cluster, base)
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
    out.print("Writes that only the lost members had received are lost.")
    out.print(f"The old directory was renamed to {cluster.kept}. Start the node, then add new members.")
