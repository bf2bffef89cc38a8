"""Quorate's ring next to other libraries, in one run on one machine.

    pip install '.[bench]' && python -m bench ring-peers

Measures look-ups, preference lists, builds and changes, and writes Markdown, JSON and SVG to build/bench. Libraries
that are not installed are skipped.

Each figure is the median of several rounds. The libraries take turns in each round, so that other load affects all of
them. A turn runs a plain ``for key in keys: ...`` with the garbage collector off, and the time of an empty loop is
subtracted. Keys have 16 characters, and there are too many of them to stay in the fastest caches.
"""

from __future__ import annotations

import argparse
import gc
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Any

from common.output import machine

RESULTS = Path(__file__).parents[2] / "build/bench"
KEYS = 20_000
TURN_SECONDS = 0.05
"""The length of a turn. Shorter turns measure the clock, and longer ones measure other programs."""
BUILD_LIMIT_SECONDS = 8.0
"""A size is skipped if building its ring would take longer."""

Timer = Callable[[Any, list[Any]], float]


def timer_of(expression: str) -> Timer:
    """Return a function that evaluates an expression on ``ring`` for each ``key``, and returns the seconds."""
    names: dict[str, Any] = {"clock": time.perf_counter}
    exec(
        f"def run(ring, keys):\n begin = clock()\n for key in keys:\n  {expression}\n return clock() - begin\n",
        names,
    )
    run: Timer = names["run"]
    return run


EMPTY = timer_of("pass")


@dataclass
class Contender:
    """One library with one of its algorithms."""

    name: str
    package: str
    build: Callable[[list[str]], Any]
    lookup: str
    """A look-up of ``key`` on ``ring``, as its users write it."""
    prefer: str | None = None
    """A list of three nodes for ``key``."""
    batch: Callable[[Any, list[Any]], Any] | None = None
    add: Callable[[Any], Any] | None = None
    """Adds a node to a ring of 100; gets a fresh ring each time if ``add_changes``."""
    add_changes: bool = True
    bytes_keys: bool = False
    figures: dict[str, float] = field(default_factory=dict)
    """The results, in nanoseconds."""


def contenders() -> Iterator[Contender]:
    """Yield the libraries that are installed, and name the others."""

    def missing(package: str) -> None:
        print(f"skipping {package}, which is not installed", file=sys.stderr)

    try:
        from quorate.ring import Ring
    except ImportError as error:
        raise SystemExit(f"Quorate itself cannot be imported: {error}") from error
    yield Contender(
        "Quorate",
        "quorate",
        Ring,
        "ring[key]",
        prefer="ring.nodes(key, 3)",
        batch=lambda ring, keys: ring.node_many(keys),
        add=lambda ring: ring.add("10.1.0.1:11211"),
        add_changes=False,
    )

    try:
        import xxhash
        from uhashring import HashRing
    except ImportError:
        missing("uhashring")
    else:
        yield Contender(
            "uhashring",
            "uhashring",
            lambda names: HashRing(nodes=names),
            "ring.get_node(key)",
            prefer="list(ring.range(key, 3))",
            add=lambda ring: ring.add_node("10.1.0.1:11211"),
        )
        yield Contender(
            "uhashring, hash_fn=xxh3",
            "uhashring",
            lambda names: HashRing(nodes=names, hash_fn=lambda key: xxhash.xxh3_64_intdigest(key.encode())),
            "ring.get_node(key)",
        )
        yield Contender(
            "uhashring, ketama",
            "uhashring",
            lambda names: HashRing(nodes=names, hash_fn="ketama"),
            "ring.get_node(key)",
        )

    try:
        from tooz.hashring import HashRing as ToozRing
    except ImportError:
        missing("tooz")
    else:
        yield Contender(
            "tooz",
            "tooz",
            ToozRing,
            "ring[key]",
            prefer="ring.get_nodes(key, replicas=3)",
            add=lambda ring: ring.add_node("10.1.0.1:11211"),
            bytes_keys=True,
        )

    try:
        from pymemcache.client.rendezvous import RendezvousHash
    except ImportError:
        missing("pymemcache")
    else:
        yield Contender(
            "pymemcache rendezvous",
            "pymemcache",
            lambda names: RendezvousHash(nodes=names),
            "ring.get_node(key)",
            add=lambda ring: ring.add_node("10.1.0.1:11211"),
        )

    try:
        import pylibmc
    except ImportError:
        missing("pylibmc")
    else:
        yield Contender(
            "pylibmc ketama_weighted",
            "pylibmc",
            lambda names: pylibmc.Client(names, behaviors={"ketama_weighted": True, "hash": "md5"}),
            "ring.hash(key)",
        )


def per_key(run: Timer, ring: Any, keys: list[Any]) -> Iterator[float]:
    """Yield the nanoseconds per key of each turn. A turn has as many keys as fit into `TURN_SECONDS`."""
    few = keys[:20]
    once = run(ring, few) / len(few)
    count = max(20, min(len(keys), int(TURN_SECONDS / max(once, 1e-9))))
    chosen, passes = keys[:count], max(1, round(TURN_SECONDS / max(once, 1e-9) / count))
    while True:
        spent = sum(run(ring, chosen) for _ in range(passes)) - sum(EMPTY(ring, chosen) for _ in range(passes))
        yield max(spent, 0.0) / (count * passes) * 1e9


def interleave(turns: dict[str, Iterator[float]], rounds: int) -> dict[str, float]:
    """Give each contender one turn per round, and return their medians."""
    samples: dict[str, list[float]] = {name: [] for name in turns}
    gc.collect()
    gc.disable()
    try:
        for _ in range(rounds):
            for name, turn in turns.items():
                samples[name].append(next(turn))
    finally:
        gc.enable()
    return {name: statistics.median(values) for name, values in samples.items()}


def timed(work: Callable[[], Any]) -> tuple[float, Any]:
    start = time.perf_counter()
    result = work()
    return time.perf_counter() - start, result


def measure(libraries: list[Contender], sizes: list[int], rounds: int) -> None:
    text_keys = [f"user:{number * 2654435761 % 10**11:011d}" for number in range(KEYS)]
    assert {len(key) for key in text_keys} == {16}
    byte_keys = [key.encode() for key in text_keys]
    by_name = {library.name: library for library in libraries}

    def record(row: str, medians: dict[str, float]) -> None:
        for name, value in medians.items():
            by_name[name].figures[row] = value
        print(
            f"  {row}: " + ", ".join(f"{name} {format_time(value)}" for name, value in medians.items()), file=sys.stderr
        )

    rings: dict[tuple[str, int], Any] = {}
    last_build: dict[str, tuple[float, int]] = {}
    for size in sizes:
        names = [f"10.0.{number // 250}.{number % 250}:11211" for number in range(size)]
        builds: dict[str, list[float]] = {}
        for library in libraries:
            seconds, before = last_build.get(library.name, (0.0, 1))
            # Some builds take quadratic time, so estimate this one from the previous size.
            if seconds * (size / before) ** 2 > BUILD_LIMIT_SECONDS:
                print(f"  {library.name}: skipping {size} nodes, which would take too long to build", file=sys.stderr)
                continue
            seconds, rings[library.name, size] = timed(lambda library=library, names=names: library.build(list(names)))  # type: ignore[misc]
            last_build[library.name] = (seconds, size)
            builds[library.name] = [seconds * 1e9]
        for _ in range(rounds - 1):
            for library in libraries:
                if library.name in builds and sum(builds[library.name]) < BUILD_LIMIT_SECONDS / 4 * 1e9:
                    seconds, _ring = timed(lambda library=library, names=names: library.build(list(names)))  # type: ignore[misc]
                    builds[library.name].append(seconds * 1e9)
        record(f"build {size}", {name: statistics.median(values) for name, values in builds.items()})
        built = [library for library in libraries if (library.name, size) in rings]
        turns = {
            library.name: per_key(
                timer_of(library.lookup), rings[library.name, size], byte_keys if library.bytes_keys else text_keys
            )
            for library in built
        }
        record(f"lookup {size}", interleave(turns, rounds))

    built = [library for library in libraries if (library.name, 100) in rings]
    turns = {
        library.name: per_key(
            timer_of(library.prefer), rings[library.name, 100], byte_keys if library.bytes_keys else text_keys
        )
        for library in built
        if library.prefer
    }
    record("prefer 3 of 100", interleave(turns, rounds))

    def batch_turns(library: Contender) -> Iterator[float]:
        assert library.batch
        while True:
            yield timed(lambda: library.batch(rings[library.name, 100], text_keys))[0] / len(text_keys) * 1e9  # type: ignore[misc]

    record("batch 100", interleave({library.name: batch_turns(library) for library in built if library.batch}, rounds))

    def add_turns(library: Contender) -> Iterator[float]:
        assert library.add
        names = [f"10.0.0.{number}:11211" for number in range(100)]
        ring = library.build(names)
        while True:
            if library.add_changes:
                ring = library.build(list(names))
            yield timed(lambda ring=ring: library.add(ring))[0] * 1e9  # type: ignore[misc]

    record("add to 100", interleave({library.name: add_turns(library) for library in built if library.add}, rounds))


def format_time(nanoseconds: float) -> str:
    for limit, unit, scale in ((1e4, "ns", 1.0), (1e7, "µs", 1e3), (1e10, "ms", 1e6)):
        if nanoseconds < limit:
            value = nanoseconds / scale
            return f"{value:.1f} {unit}" if value < 100 else f"{value:,.0f} {unit}"
    return f"{nanoseconds / 1e9:.1f} s"


def markdown(libraries: list[Contender], sizes: list[int], about: str, command: str) -> str:
    rows = [
        *((f"lookup {size}", f"look-up, {size:,} nodes") for size in sizes),
        ("batch 100", "look-up in a batch, 100 nodes, a key"),
        ("prefer 3 of 100", "list of 3 nodes, 100 nodes"),
        *((f"build {size}", f"build, {size:,} nodes") for size in sizes),
        ("add to 100", "add one node to 100"),
    ]
    head = ["", *(title_of(library) for library in libraries)]
    lines = ["| " + " | ".join(head) + " |", "|---" + "|---:" * len(libraries) + "|"]
    ours = libraries[0]
    for row, title in rows:
        cells = []
        for library in libraries:
            value = library.figures.get(row)
            if value is None:
                cells.append("–")
            elif library is ours or row not in ours.figures:
                cells.append(f"**{format_time(value)}**")
            else:
                ratio = value / ours.figures[row]
                cells.append(
                    f"{format_time(value)} ({ratio:.2g}×)" if ratio < 10 else f"{format_time(value)} ({ratio:,.0f}×)"
                )
        lines.append(f"| {title} | " + " | ".join(cells) + " |")
    lines += [
        "",
        f"`{command}` on {about} at the start."
        " Keys of 16 characters; medians of interleaved rounds; in brackets, how many times Quorate's"
        " time. Vnodes and partitions are each library's default. A dash: not measured, because another column"
        " has that call of the library, or the library lacks it, or it would take too long.",
    ]
    return "\n".join(lines) + "\n"


def title_of(library: Contender) -> str:
    """Return the contender's name with the version after the name of the package."""
    package, rest = library.name[: len(library.package)], library.name[len(library.package) :]
    return f"{package} {version(library.package)}{rest}"


def plot(libraries: list[Contender], sizes: list[int], file: Path) -> None:
    try:
        import matplotlib

        matplotlib.use("svg")
        import matplotlib.pyplot as plt
    except ImportError:
        print("matplotlib is not installed: no plot", file=sys.stderr)
        return
    matplotlib.rcParams.update({"svg.hashsalt": "quorate", "svg.fonttype": "none", "font.size": 10})
    figure, axes = plt.subplots(figsize=(8, 0.62 * len(libraries) + 1.2))
    shades = ["#a9c4e0", "#4e79a7", "#27496d"]
    height = 0.8 / len(sizes)
    for number, size in enumerate(sizes):
        places = [index + number * height for index in range(len(libraries))]
        values = [library.figures.get(f"lookup {size}", 0.0) for library in libraries]
        axes.barh(places, values, height * 0.92, label=f"{size:,} nodes", color=shades[number % 3])
        for place, value in zip(places, values, strict=True):
            if value:
                axes.text(value * 1.06, place, format_time(value), va="center", fontsize=8)
    axes.set_yticks(
        [index + 0.4 - height / 2 for index in range(len(libraries))], [library.name for library in libraries]
    )
    axes.invert_yaxis()
    axes.set_xscale("log")
    axes.set_xlim(right=axes.get_xlim()[1] * 3)
    axes.set_xlabel("nanoseconds a look-up (logarithmic; shorter is better)")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="lower right")
    figure.tight_layout()
    figure.savefig(file, metadata={"Date": None})
    plt.close(figure)


def version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        if package != "quorate":
            return "?"
        from quorate import __version__

        return __version__


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench ring-peers", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--sizes", type=int, nargs="+", default=[10, 100, 1000], help="numbers of nodes")
    parser.add_argument("--rounds", type=int, default=9, help="turns of each contender")
    parser.add_argument("--out", type=Path, default=RESULTS, help="folder for the results")
    options = parser.parse_args()
    if 100 not in options.sizes:
        parser.error("--sizes needs 100: lists, batches and changes are measured at that size")
    about = machine()
    libraries = list(contenders())
    measure(libraries, options.sizes, options.rounds)
    options.out.mkdir(parents=True, exist_ok=True)
    command = "python -m bench ring-peers"
    table = markdown(libraries, options.sizes, about, command)
    (options.out / "ring-peers.md").write_text(table, encoding="utf-8")
    document = {
        "command": command,
        "machine": about,
        "versions": {library.package: version(library.package) for library in libraries},
        "nanoseconds": {
            library.name: {row: round(value, 2) for row, value in library.figures.items()} for library in libraries
        },
    }
    (options.out / "ring-peers.json").write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
    plot(libraries, options.sizes, options.out / "ring-peers.svg")
    print(table)
