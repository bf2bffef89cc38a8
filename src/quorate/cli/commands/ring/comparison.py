"""``quorate ring demo``: balance and movement, measured with real keys from this machine.

All printed numbers are counted from lookups. Formulas are shown only for comparison.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from rich.text import Text

from quorate.cli.commands.ring.picture import color_of
from quorate.cli.inputs.text import read_lines
from quorate.cli.output.formats import percent, print_json
from quorate.cli.output.tables import bar, console, table
from quorate.errors import InvalidArgument
from quorate.ring import Member, Ring

__all__ = ["run"]

DICTIONARIES: Final = ("/usr/share/dict/words", "/usr/dict/words")
KEYS_MAX: Final = 200_000


def file_names() -> Iterator[bytes]:
    """Yield paths of files: first those of this Python, then those of the system. Skip unreadable directories."""
    for top in dict.fromkeys((sys.prefix, sys.base_prefix, "/usr")):
        for folder, folders, files in os.walk(os.fsencode(top)):
            folders.sort()
            for name in sorted(files):
                yield os.path.join(folder, name)


def find_keys(file: Path | None) -> tuple[str, list[bytes]]:
    """Return a description and the distinct keys. Raise InvalidArgument if there are none."""
    if file is None:
        file = next((path for path in map(Path, DICTIONARIES) if path.is_file()), None)
    if file is not None:
        with file.open("rb") as lines:
            stripped = (line.strip() for batch in read_lines(lines.read, str(file)) for line in batch)
            keys = list(dict.fromkeys(islice(stripped, KEYS_MAX)))
        source = f"lines of {file}"
    else:
        keys = list(dict.fromkeys(islice(file_names(), KEYS_MAX)))
        source = "names of files on this machine"
    if not keys:
        raise InvalidArgument(f"no keys found: {source}")
    return source, keys


@dataclass(frozen=True)
class Change:
    """The keys moved by a change of members: with the ring, and with ``hash % n`` for the same hashes."""

    change: str
    ring: float
    ring_least: float
    ring_needless: int
    modulo: float


def count_change(label: str, keys: list[bytes], hashes: list[int], before: Ring, after: Ring) -> Change:
    old, new = before.node_many(keys), after.node_many(keys)
    moved = [(a, b) for a, b in zip(old, new, strict=True) if a != b]
    left, joined = set(before) - set(after), set(after) - set(before)
    needless = sum(1 for a, b in moved if a not in left and b not in joined)
    modulo = sum(1 for value in hashes if value % len(before) != value % len(after))
    must_move = sum(1 for name in old if name in left) + sum(1 for name in new if name in joined)
    return Change(label, len(moved) / len(keys), must_move / len(keys), needless, modulo / len(keys))


def run(file: Path | None, *, count: int, vnodes: int, as_json: bool) -> None:
    source, keys = find_keys(file)
    names = [f"node-{number}" for number in range(1, count + 1)]
    ring = Ring(names, vnodes=vnodes)
    started = time.perf_counter()
    owners = ring.node_many(keys)
    seconds = time.perf_counter() - started
    hashes = [ring.hash(key) for key in keys]
    key_counts = Counter(owners)
    leaving, new = names[count // 2], f"node-{count + 1}"
    changes = [
        count_change(f"{leaving} leaves", keys, hashes, ring, ring.remove(leaving)),
        count_change(f"{new} joins", keys, hashes, ring, ring.add(Member(new))),
    ]
    inherited = Counter(b for a, b in zip(owners, ring.remove(leaving).node_many(keys), strict=True) if a == leaving)
    mean = len(keys) / count
    peak = max(key_counts.values()) / mean
    expected_peak = 1 + math.sqrt(2 * math.log(count) / vnodes)

    if as_json:
        print_json(
            {
                "keys": len(keys),
                "source": source,
                "vnodes": vnodes,
                "lookups_per_second": round(len(keys) / seconds),
                "nodes": {name: key_counts[name] for name in names},
                "peak_over_mean": peak,
                "peak_over_mean_expected": expected_peak,
                "changes": [asdict(change) for change in changes],
                "heirs": {name: inherited[name] for name in names if name != leaving},
            }
        )
        return

    out = console()
    out.print(Text.assemble((f"{len(keys):,} keys", "bold"), f": {source}, on {count} nodes with {vnodes} points each"))
    out.print(f"placed in {seconds * 1e3:.1f} ms, {seconds / len(keys) * 1e9:.0f} ns per key")
    listing = table(out, "node", "keys", "of the mean", f"when {leaving} leaves", *([""] if out.is_terminal else []))
    if out.is_terminal:
        listing.columns[-1].justify = "left"
    for index, name in enumerate(names):
        cells: list[str | Text] = [
            Text(name, color_of(index)),
            f"{key_counts[name]:,}",
            f"{key_counts[name] / mean:.3f}×",
            "–" if name == leaving else f"+{inherited[name]:,}",
        ]
        if out.is_terminal:
            cells.append(Text(bar(key_counts[name], peak * mean), color_of(index)))
        listing.add_row(*cells)
    out.print(listing)
    out.print(
        f"the fullest node holds {peak:.3f}× the mean; expected: 1 + √(2 ln n ÷ v) = {expected_peak:.3f}\n",
        soft_wrap=True,
    )
    listing = table(out, "keys that move when", "ring", "unnecessarily", "hash % n")
    for change in changes:
        listing.add_row(change.change, percent(change.ring), f"{change.ring_needless}", percent(change.modulo))
    out.print(listing)
    out.print(
        f"With hash % n, nearly every cache entry is lost when one of {count} servers leaves; with the ring, only "
        "that server's.",
        soft_wrap=True,
    )
