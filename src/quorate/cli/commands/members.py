"""``quorate members`` and ``quorate transfer``: change the membership and the leader of a cluster."""

from __future__ import annotations

import dataclasses

import click

from quorate.api.connect import connect
from quorate.cli import visible
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import print_json, report_done
from quorate.cli.output.tables import console, fitted

__all__ = ["members", "transfer"]


class MembersGroup(click.Group):
    """A group that runs ``list`` if no subcommand is given."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names):
            args = ["list", *args]
        return super().parse_args(ctx, args)


@click.group(cls=MembersGroup)
def members() -> None:
    """List and change the members of the cluster. Without a command, list them.

    Nodes with --peers need no such commands: start or stop them. Their leader may undo a promotion or a change of
    address that you make.
    """


@members.command("list")
@client_options
def list_(url: str | None, timeout: float, as_json: bool) -> None:
    """List the members and their roles."""
    with connect(url) as client:
        listed = client.members(timeout=timeout)
    if as_json:
        print_json({"members": [dataclasses.asdict(member) for member in listed]})
        return
    out = console()
    rows = [
        [
            str(member.id), visible(member.name), visible(member.address),
            "leader" if member.leader else "voter" if member.voter else "learner",
            "" if member.lag is None else str(member.lag),
        ]
        for member in listed
    ]  # fmt: skip
    out.print(fitted(out, ["id", "name", "address", "role", "lag"], rows, left=4, spare=("id",)))
    for member in listed:
        if member.trouble:
            out.print(visible(f"{member.name}: {member.trouble}"))


promote_option = click.option("--promote", is_flag=True, help="Make it a voter as soon as it has caught up.")


@members.command()
@click.argument("name")
@click.argument("address")
@promote_option
@client_options
def add(name: str, address: str, promote: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Add a node as a learner, which receives the log and does not vote.

    Start it with `quorate serve --name NAME --join …` and an empty data directory, before or after this command. You
    can repeat the command after an error.
    """
    with connect(url) as client:
        client.add_member(name, address, promote=promote, timeout=timeout)
    report_done(
        as_json,
        f"{name} is a voter now"
        if promote
        else f"{name} is a learner now; promote it with: quorate members promote {name}",
    )


@members.command()
@click.argument("old")
@click.argument("new")
@click.argument("address")
@client_options
def replace(old: str, new: str, address: str, url: str | None, timeout: float, as_json: bool) -> None:
    """Replace the member OLD, whether or not it is running, with the node NEW at ADDRESS.

    Start NEW as for `members add`. It becomes a voter when it has caught up, in the same step that removes OLD.
    """
    with connect(url) as client:
        client.replace_member(old, new, address, timeout=timeout)
    report_done(as_json, f"{new} is a voter now and replaces {old}; remove the data directory of {old}")


@members.command()
@click.argument("name")
@client_options
def promote(name: str, url: str | None, timeout: float, as_json: bool) -> None:
    """Make a learner a voter."""
    with connect(url) as client:
        client.promote_member(name, timeout=timeout)
    report_done(as_json, f"{name} is a voter now")


@members.command()
@click.argument("name")
@client_options
def remove(name: str, url: str | None, timeout: float, as_json: bool) -> None:
    """Remove a member. Then stop its process and delete its data directory."""
    with connect(url) as client:
        client.remove_member(name, timeout=timeout)
    report_done(as_json, f"{name} was removed; stop its process, and do not start it with its data directory again")


@members.command()
@click.argument("name")
@click.argument("address")
@click.option("--force", is_flag=True, help="Do not check the address. A wrong one can leave no majority.")
@client_options
def address(name: str, address: str, force: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Announce that the member NAME has moved to ADDRESS.

    Start it there before or after this command. But if the other voters are not a majority without it, it must
    already answer there.
    """
    with connect(url) as client:
        client.change_address(name, address, force=force, timeout=timeout)
    report_done(as_json, f"the address of {name} is {address} now")


@click.command()
@click.argument("name", required=False)
@client_options
def transfer(name: str | None, url: str | None, timeout: float, as_json: bool) -> None:
    """Transfer the leadership to NAME, or by default to the member with the most complete log."""
    with connect(url) as client:
        leader = client.transfer_leadership(name, timeout=timeout)
    if as_json:
        print_json({"leader": leader})
    else:
        click.echo(f"{visible(leader)} is the leader now")
