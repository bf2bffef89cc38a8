"""``quorate ring``: consistent hashing from the command line. All placement is computed by :mod:`quorate.ring`."""

from __future__ import annotations

import json
import math
import os
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorate.cli import visible
from quorate.cli.commands.ring.members import NOTATION, parse_members
from quorate.cli.commands.ring.picture import CIRCLE, color_of, letter_of, svg, terminal_lines
from quorate.cli.inputs.options import PathParam, combine, json_option
from quorate.cli.inputs.text import read_lines
from quorate.cli.output.formats import counted, percent, print_json
from quorate.cli.output.tables import bar, console, is_terminal, table
from quorate.errors import InvalidArgument
from quorate.limits import RING_VNODES_MAX
from quorate.ring import Member, Ring

if TYPE_CHECKING:
    from rich.console import Console

__all__ = ["ring"]


@click.group()
def ring() -> None:
    """Show which node owns which key, and what moves.

    \b
    Write a node as NAME, NAME:WEIGHT or NAME:WEIGHT@ZONE, for example
      n1   n3:2   n3:0.5@eu   10.0.0.7:11211:1  (a name with a port needs its weight)
    The node - stands for a list on standard input.
    """


ring_options = combine(
    click.option(
        "--vnodes", type=click.IntRange(1, RING_VNODES_MAX), default=160, show_default=True,
        help="Points on the ring for a node with weight 1.",
    ),
    click.option("--seed", type=click.IntRange(0, CIRCLE - 1), default=0, show_default=True, help="Seed of the hash."),
    json_option,
)  # fmt: skip


def build_ring(members: list[Member], vnodes: int, seed: int) -> Ring:
    """Return the ring of these members. An empty ring has nothing to show, so it is an error here."""
    if not members:
        raise InvalidArgument(f"no nodes given; write one or more as {NOTATION}")
    return Ring(members, vnodes=vnodes, seed=seed)


def modulo_moves(before: int, after: int) -> float:
    """Return the fraction of keys for which ``hash % before`` and ``hash % after`` differ."""
    return 1.0 - min(before, after) / math.lcm(before, after) if before and after else 1.0


@ring.command()
@click.argument("nodes", nargs=-1, required=True)
@ring_options
def share(nodes: tuple[str, ...], vnodes: int, seed: int, as_json: bool) -> None:
    """Show the exact share of the key space that each of NODES owns.

    \b
      quorate ring share n1 n2 n3:2
    """
    members = parse_members(nodes)
    hash_ring = build_ring(members, vnodes, seed)
    shares = hash_ring.share()
    weights = {member.name: member.weight for member in members}
    total = math.fsum(weights.values())
    rows = [
        {
            "node": name,
            "weight": weights[name],
            "share": shares[name],
            "ideal": weights[name] / total,
            "load": shares[name] * total / weights[name],
        }
        for name in weights
    ]
    peak = max(row["load"] for row in rows)  # type: ignore[type-var]
    points = len(hash_ring.points())
    if as_json:
        print_json(
            {
                "vnodes": vnodes,
                "seed": seed,
                "points": points,
                "fingerprint": f"{hash_ring.fingerprint:016x}",
                "peak_over_ideal": peak,
                "nodes": rows,
            }
        )
        return
    from rich.text import Text

    out = console()
    listing = table(out, "node", "weight", "share", "ideal", "load", *([""] if out.is_terminal else []))
    if out.is_terminal:
        listing.columns[-1].justify = "left"
    largest = max(shares.values())
    for index, name in enumerate(weights):
        cells: list[str | Text] = [
            Text(visible(name)),  # not markup, because a name may contain brackets
            f"{weights[name]:g}",
            percent(shares[name]),
            percent(weights[name] / total),
            f"{shares[name] * total / weights[name]:.3f}×",
        ]
        if out.is_terminal:
            cells.append(Text(bar(shares[name], largest), color_of(index)))
        listing.add_row(*cells)
    out.print(listing)
    node_count = "1 node" if len(weights) == 1 else f"{len(weights)} nodes"
    out.print(f"{node_count}, {points:,} points; the fullest node has {peak:.3f}× its ideal share")
    out.print(f"fingerprint {hash_ring.fingerprint:016x}")


@ring.command()
@click.argument("keys", nargs=-1, metavar="[KEY]...")
@click.option(
    "-n", "--nodes", "nodes", multiple=True, required=True, envvar="QUORATE_RING_NODES", metavar="NODES",
    help=f"Nodes, separated by spaces or commas: {NOTATION}. Can be repeated. [env: QUORATE_RING_NODES]",
)  # fmt: skip
@click.option(
    "-c", "--count", type=click.IntRange(1), default=1, show_default=True, help="Number of nodes for each key."
)
@click.option("--zones", is_flag=True, help="Spread the nodes of a key over zones.")
@click.option("--tally", is_flag=True, help="Count the keys of each node instead of listing them.")
@ring_options
def where(
    keys: tuple[str, ...],
    nodes: tuple[str, ...],
    count: int,
    zones: bool,
    tally: bool,
    vnodes: int,
    seed: int,
    as_json: bool,
) -> None:
    """Show which node owns each KEY.

    If KEY is omitted or is -, keys are read from standard input, one per line. --json prints one object per key.

    \b
      quorate ring where --nodes "n1 n2 n3:2" user:1 user:2
      find /etc -type f | quorate ring where -n n1,n2,n3 --tally
    """
    if (not keys or "-" in keys) and any(node.strip() == "-" for node in nodes):
        raise click.UsageError('cannot read both nodes and keys from standard input; pass the nodes as --nodes "$(…)"')
    if (not keys or "-" in keys) and sys.stdin is None:
        raise click.UsageError("no KEY given, and standard input is closed; name keys or pipe them in")
    if not keys and sys.stdin.isatty():
        raise click.UsageError("no KEY given, and standard input is a terminal; name keys or pipe them in")
    hash_ring = build_ring(parse_members(nodes), vnodes, seed)
    if len(hash_ring) < count:
        raise InvalidArgument(f"invalid --count {count}: the ring has only {counted(len(hash_ring), 'node')}")
    colors = {name: color_of(index) for index, name in enumerate(hash_ring)}
    totals: Counter[str] = Counter(dict.fromkeys(hash_ring, 0))
    terminal = console() if is_terminal() and not as_json else None

    for batch in key_batches(keys):
        if count == 1 and not zones:
            owners: list[list[str]] = [[name] for name in hash_ring.node_many(batch)]
        else:
            owners = [list(hash_ring.nodes(key, count, zones=zones)) for key in batch]
        if tally:
            for names in owners:
                totals.update(names)
            continue
        lines = []
        for key, names in zip(batch, owners, strict=True):
            text = key.decode("utf-8", "backslashreplace")
            if as_json:
                lines.append(json.dumps({"key": text, "nodes": names}, ensure_ascii=False))
            elif terminal is not None:
                _print_nodes(terminal, text, [(name, colors[name]) for name in names])
            else:
                lines.append("\t".join([text, *names]))
        if lines:
            click.echo("\n".join(lines))

    if tally:
        total = sum(totals.values())
        if as_json:
            print_json({"keys": total, "nodes": dict(totals)})
            return
        from rich.text import Text

        out = console()
        listing = table(out, "node", "keys", "part")
        for name, key_count in totals.items():
            listing.add_row(
                Text(visible(name), colors[name]), f"{key_count}", percent(key_count / total if total else 0.0)
            )
        out.print(listing)


def _print_nodes(out: Console, key: str, nodes: Iterable[tuple[str, str]]) -> None:
    """Print a key and its nodes, each in its color."""
    from rich.text import Text

    line = Text(visible(key) + "  ")
    for name, color in nodes:
        line.append(f" {visible(name)}", color)
    out.print(line, soft_wrap=True)


def key_batches(arguments: tuple[str, ...]) -> Iterator[list[bytes]]:
    """Yield the keys as bytes: the arguments unchanged, and the lines of standard input as they arrive."""
    for argument in arguments or ("-",):
        if argument != "-":
            yield [os.fsencode(argument)]
            continue
        has_warned = False
        for batch in read_lines(sys.stdin.buffer.read1, "standard input"):  # type: ignore[union-attr]
            if not has_warned:
                has_warned = any(map(_warn_if_surprising, batch))
            yield batch


def _warn_if_surprising(key: bytes) -> bool:
    """Warn about a key that another program would read differently. Return whether there was a warning."""
    if key == key.strip() and key.isascii():
        return False
    text = visible(key.decode("utf-8", "backslashreplace"))
    if key != key.strip():
        click.echo(f"note: the spaces around '{text}' are part of the key", err=True)
    elif "\\x" in text:
        click.echo(f"note: '{text}' is not valid UTF-8; the same text in UTF-8 is another key", err=True)
    else:
        return False
    return True


@ring.command()
@click.option("--before", multiple=True, required=True, metavar="NODES", help="The nodes before the change.")
@click.option("--after", multiple=True, required=True, metavar="NODES", help="The nodes after the change.")
@click.option("--ranges", is_flag=True, help="List every range of hashes that moves.")
@ring_options
def diff(before: tuple[str, ...], after: tuple[str, ...], ranges: bool, vnodes: int, seed: int, as_json: bool) -> None:
    """Show which keys move between which nodes when the ring changes.

    \b
      quorate ring diff --before "n1 n2 n3" --after "n1 n2 n3 n4"
      quorate ring diff --before "n1 n2 n3" --after "n1 n2:2 n3"
    """
    sides = [parse_members(before), parse_members(after)]
    for option, members in zip(("--before", "--after"), sides, strict=True):
        if not members:
            raise InvalidArgument(f"{option} contains no nodes")
    old, new = (build_ring(members, vnodes, seed) for members in sides)
    for name in set(new) - set(old):
        if similar := next((other for other in set(old) - set(new) if other.casefold() == name.casefold()), None):
            click.echo(
                f"note: {visible(similar)} and {visible(name)} are different nodes, because names are case-sensitive",
                err=True,
            )
    moves = old.diff(new)
    flows: Counter[tuple[str, str]] = Counter()
    range_counts: Counter[tuple[str, str]] = Counter()
    for start, end, source, target in moves:
        # No name is None here, because neither ring is empty.
        flows[str(source), str(target)] += end - start
        range_counts[str(source), str(target)] += 1
    moved = sum(flows.values()) / CIRCLE
    shares = (old.share(), new.share())
    least = math.fsum(max(0.0, shares[1][name] - shares[0].get(name, 0.0)) for name in shares[1])
    modulo = modulo_moves(len(old), len(new))
    if as_json:
        document = {
            "moved": moved,
            "least_possible": least,
            "modulo_would_move": modulo,
            "flows": [
                {"source": source, "target": target, "part": part / CIRCLE, "ranges": range_counts[source, target]}
                for (source, target), part in flows.most_common()
            ],
        }
        if ranges:
            document["ranges"] = [
                {
                    "start": f"{move.start:#018x}",
                    "end": f"{move.end:#018x}",
                    "source": move.source,
                    "target": move.target,
                }
                for move in moves
            ]
        print_json(document)
        return
    from rich.text import Text

    out = console()
    names = list(dict.fromkeys([*old, *new]))
    colors = {name: color_of(index) for index, name in enumerate(names)}
    if flows:
        listing = table(out, "from", "to", "share of all keys", "ranges", left=2)
        for (source, target), part in flows.most_common():
            listing.add_row(
                Text(visible(source), colors[source]),
                Text(visible(target), colors[target]),
                percent(part / CIRCLE),
                f"{range_counts[source, target]}",
            )
        out.print(listing)
    if ranges and moves:
        listing = table(out, "first hash", "end (excluded)", "from", "to", left=4)
        for start, end, source, target in moves:
            ends = (Text(visible(str(name)), colors[str(name)]) for name in (source, target))
            listing.add_row(f"{start:#018x}", f"{end:#018x}", *ends)
        out.print(listing)
    for fraction, text in (
        (moved, "of all keys move"),
        (least, "is the minimum for these shares"),
        (modulo, "would move with hash % n"),
    ):
        out.print(f"{percent(fraction):>8} {text}")


@ring.command()
@click.argument("nodes", nargs=-1, required=True)
@click.option(
    "-k", "--key", "keys", multiple=True, help="Mark the position of this key. Can be repeated up to 9 times."
)
@click.option("--svg", "file", type=PathParam(dir_okay=False), help="Write an SVG to FILE (- for stdout).")
@click.option("--rows", type=click.IntRange(6, 80), default=16, show_default=True, help="Height in the terminal.")
@ring_options
def draw(
    nodes: tuple[str, ...],
    keys: tuple[str, ...],
    file: Path | None,
    rows: int,
    vnodes: int,
    seed: int,
    as_json: bool,
) -> None:
    """Draw the ring of NODES in the terminal or as SVG.

    Each node has one color or letter. A small --vnodes shows individual arcs. A large one shows how the arcs
    interleave, which evens out the shares.

    \b
      quorate ring draw n1 n2 n3 --vnodes 4 --key alice --key bob
      quorate ring draw n1 n2 n3:2 --svg ring.svg
    """
    if len(keys) > 9:
        raise InvalidArgument(f"too many keys: {len(keys)}, at most 9 can be told apart in the picture")
    hash_ring = build_ring(parse_members(nodes), vnodes, seed)
    names = list(hash_ring)
    shares = hash_ring.share()
    points = hash_ring.points()
    hashes = {key: hash_ring.hash(key) for key in keys}
    if as_json:
        print_json(
            {
                "nodes": [{"node": name, "share": shares[name]} for name in names],
                "points": [{"hash": f"{point:#018x}", "node": name} for point, name in points],
                "keys": [
                    {"key": key, "hash": f"{position:#018x}", "node": hash_ring[key]}
                    for key, position in hashes.items()
                ],
            }
        )
        return
    if file is not None:
        picture = svg(
            points,
            names,
            labels=[visible(f"{name}  {percent(shares[name])}") for name in names],
            title=visible(
                f"Hash ring of {', '.join(names[:12])}{' …' if len(names) > 12 else ''}, {len(points)} points"
            ),
            keys={visible(f"{key} → {hash_ring[key]}"): position for key, position in hashes.items()},
        )
        if str(file) == "-":
            click.echo(picture, nl=False)
            return
        try:
            file.write_text(picture, encoding="utf-8")
        except OSError as error:
            raise click.FileError(str(file), error.strerror or str(error)) from error
        return
    from rich.text import Text

    out = console()
    colored = out.is_terminal and out.color_system is not None and not out.no_color
    marks = {str(index): position for index, position in enumerate(hashes.values(), 1)}
    legend = [Text()]
    for index, name in enumerate(names):
        sign = "██" if colored else f"{letter_of(index)} "
        line = Text(f"{sign} ", color_of(index))
        line.append(f"{visible(name)}  ", "default")
        line.append(percent(shares[name]), "default")
        legend.append(line)
    if keys:
        legend.append(Text())
    for mark, key in zip(marks, hashes, strict=True):
        line = Text(f"{mark}  ", "bold")
        line.append(f"{visible(key)} → ")
        line.append(visible(hash_ring[key]), color_of(names.index(hash_ring[key])))
        legend.append(line)
    ring_lines = terminal_lines(points, names, rows=rows, color=colored, marks=marks)
    for row in range(max(len(ring_lines), len(legend))):
        line = ring_lines[row] if row < len(ring_lines) else Text(" " * (rows * 2))
        if row < len(legend):
            line = line + Text("   ") + legend[row]
        line.rstrip()
        out.print(line, no_wrap=True, crop=True)


@ring.command()
@click.option(
    "--keys",
    "file",
    type=PathParam(exists=True, dir_okay=False),
    help="File with one key on each line.",
)
@click.option("--nodes", "count", type=click.IntRange(2, 1000), default=5, show_default=True, help="Number of nodes.")
@click.option("--vnodes", type=click.IntRange(1, RING_VNODES_MAX), default=160, show_default=True)
@json_option
def demo(file: Path | None, count: int, vnodes: int, as_json: bool) -> None:
    """Show balance and movement with real keys from this machine.

    Measures how evenly a ring spreads keys and how many move when a node leaves or joins, compared with hash % n. The
    keys are the words in the system dictionary, or file names if there is none.
    """
    from quorate.cli.commands.ring import comparison

    comparison.run(file, count=count, vnodes=vnodes, as_json=as_json)
