"""Ketama agrees with each dialect's rules in plain Python, with pylibmc, and with uhashring."""

from __future__ import annotations

import random
import struct
from bisect import bisect_left, bisect_right
from collections import Counter
from hashlib import md5
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from effort import effort
from quorate.errors import InvalidArgument
from quorate.ring import Ketama, Member

DIALECTS = ["libketama", "libmemcached", "uhashring"]
every_dialect = pytest.mark.parametrize("dialect", DIALECTS)
KEYS = ["", "test", "größe", "x" * 300] + [f"key-{number}" for number in range(150)]


SHORT: dict[str, set[int]] = {
    "libketama": {61, 122, 237, 244},
    "libmemcached": {25, 47, 50, 61, 100, 122, 200, 237, 244},
    "uhashring": set(),
}
"""The tested numbers of servers at which equal servers have 39 digests instead of 40."""


def f32(value: float) -> float:
    """Round a value to single precision."""
    (single,) = struct.unpack("f", struct.pack("f", value))
    return float(single)


def digests(dialect: str, weights: list[int]) -> list[int]:
    """Return the number of digests of each server. Each step of the arithmetic is rounded as in the C library."""
    total, servers = sum(weights), len(weights)
    if dialect == "uhashring":
        return [40 * servers * weight // total for weight in weights]
    counts = []
    for weight in weights:
        part = f32(f32(weight) / f32(total))
        if dialect == "libketama":
            counts.append(int(f32(part * 40.0 * float(servers))))
        else:
            counts.append(int(f32(f32(f32(f32(part * 160.0) / 4.0) * servers) + f32(1e-10))))
    return counts


def oracle_points(dialect: str, nodes: dict[str, int]) -> list[tuple[int, str]]:
    points = []
    for number, (name, count) in enumerate(zip(nodes, digests(dialect, list(nodes.values())), strict=True)):
        text = name.removesuffix(":11211") if dialect == "libmemcached" else name
        for k in range(count):
            digest = md5(f"{text}-{k}".encode()).digest()
            points += [(int.from_bytes(digest[at : at + 4], "little"), number, name) for at in (0, 4, 8, 12)]
    points.sort()
    if dialect == "uhashring":
        last = {point: name for point, _, name in points}
        return [(point, last[point]) for point, _, _ in points]
    return [(point, name) for point, _, name in points]


def oracle_owner(dialect: str, points: list[tuple[int, str]], hashes: list[int], key: str) -> tuple[int, str]:
    hashed = int.from_bytes(md5(key.encode()).digest()[:4], "little")
    bisect = bisect_right if dialect == "uhashring" else bisect_left
    return points[bisect(hashes, hashed) % len(points)]


@every_dialect
@settings(max_examples=effort(40))
@given(
    nodes=st.dictionaries(
        st.one_of(
            st.text(st.characters(categories=["L", "N", "S"]), min_size=1, max_size=50),
            st.from_regex(r"10\.0\.0\.[0-9]{1,3}(:1121[0-3])?", fullmatch=True),
        ),
        st.one_of(st.integers(1, 9), st.integers(1, 1_000_000)),
        min_size=1,
        max_size=30,
    )
)
def test_placements_agree_with_the_rules(dialect: Any, nodes: dict[str, int]) -> None:
    places = Ketama(nodes, dialect=dialect)
    points = oracle_points(dialect, nodes)
    assert places.points() == points
    hashes = [point for point, _ in points]
    for key in KEYS:
        assert (places.point(key), places[key]) == oracle_owner(dialect, points, hashes, key)


@every_dialect
@pytest.mark.parametrize("servers", [1, 24, 25, 47, 50, 61, 100, 122, 200, 237, 244])
def test_rounding_agrees_at_the_critical_numbers_of_servers(dialect: Any, servers: int) -> None:
    nodes = {f"10.1.{number // 250}.{number % 250}:11212": 1 for number in range(servers)}
    places = Ketama(nodes, dialect=dialect)
    short = SHORT[dialect]
    assert len(places.points()) == servers * 4 * (39 if servers in short else 40)
    assert places.points() == oracle_points(dialect, nodes)


def test_known_vectors() -> None:
    places = Ketama({"127.0.0.1:11211": 600, "127.0.0.1:11212": 400})
    assert (places.hash("test"), places.point("test"), places["test"]) == (3446378249, 3454255383, "127.0.0.1:11211")
    assert places.dialect == "libketama"
    assert Ketama().point("test") is None


@pytest.mark.parametrize("weighted", [False, True])
@pytest.mark.parametrize("servers", [1, 2, 3, 10, 25, 47, 61, 100, 200])
def test_placements_agree_with_pylibmc(servers: int, weighted: bool) -> None:
    pylibmc = pytest.importorskip("pylibmc")
    chance = random.Random(servers)
    nodes = {
        f"10.{number // 200}.{number % 200}.7:{chance.choice([11211, 11212, 7000])}": (
            chance.randint(1, 9) if weighted else 1
        )
        for number in range(servers)
    }
    client = pylibmc.Client([f"{name}:{weight}" for name, weight in nodes.items()], behaviors={"ketama_weighted": True})
    places = Ketama(nodes, dialect="libmemcached")
    keys = [f"key:{number}" for number in range(1500)]
    assert places.node_many(keys) == [places.names[client.hash(key)] for key in keys]


every_spelling = pytest.mark.parametrize(
    ("name", "spelling", "weight"),
    [
        ("[::1]:11211", "::1:11211", 1), ("[::1]", "::1", 1), ("[fd00::7]:7000:2", "fd00::7:7000", 2),
        ("cache:11211:3", "cache:11211", 3), ("/run/cache.sock", "/run/cache.sock:0", 1),
        ("udp:cache:7000", "cache:7000", 1), ("cache:07000", "cache:7000", 1), ("cache:0", "cache:11211", 1),
        ("cache:7000:0", "cache:7000", 1), ("udp:[::1]:11211:4", "::1", 4),
    ],
)  # fmt: skip


@every_spelling
def test_name_is_hashed_as_libmemcached_gets_it(name: str, spelling: str, weight: int) -> None:
    places = Ketama([name, "b"], dialect="libmemcached")
    assert places.members == (Member(name, weight), Member("b"))
    expected = oracle_points("libmemcached", {spelling: weight, "b": 1})
    assert places.points() == [(point, name if owner == spelling else owner) for point, owner in expected]
    assert Ketama({spelling: weight, "b": 1}, dialect="libmemcached").points() == expected
    added = Ketama(["b"], dialect="libmemcached").add(name)
    for same in (Ketama.from_bytes(places.to_bytes()), added, places.add("c").remove("c")):
        assert (same.points(), same.dialect) == (places.points(), "libmemcached")


@every_spelling
def test_every_spelling_agrees_with_pylibmc(name: str, spelling: str, weight: int) -> None:
    names = [name, {"u": "udp:b", "/": "/b"}.get(name[0], "b")]  # pylibmc cannot mix transports
    client = pytest.importorskip("pylibmc").Client(names, behaviors={"ketama_weighted": True})
    keys = [f"key:{number}" for number in range(3000)]
    assert Ketama(names, dialect="libmemcached").node_many(keys) == [names[client.hash(key)] for key in keys]


def test_weight_that_contradicts_the_name_is_refused() -> None:
    places = Ketama({"cache:11211:3": 3}, dialect="libmemcached")
    with pytest.raises(InvalidArgument, match="weight 3 in its name"):
        places.with_weight("cache:11211:3", 1)
    with pytest.raises(InvalidArgument, match="weight 3 in its name"):
        places.add("other:11211:3", weight=2)


@pytest.mark.parametrize("servers", [1, 2, 10, 61, 150])
def test_placements_agree_with_uhashring(servers: int) -> None:
    uhashring = pytest.importorskip("uhashring")
    chance = random.Random(servers)
    nodes = {f"node{number}": chance.randint(1, 9) for number in range(servers)}
    theirs = uhashring.HashRing(nodes, hash_fn="ketama")
    places = Ketama(nodes, dialect="uhashring")
    assert places.points() == theirs.get_points()
    keys = [f"key:{number}" for number in range(1500)]
    assert places.node_many(keys) == [theirs.get_node(key) for key in keys]


def test_dialects_differ_for_a_key_whose_hash_is_a_point() -> None:
    """The C libraries choose the server of that point, and uhashring the server of the next one."""
    nodes = ["a", "b", "c"]
    c_like, next_one = Ketama(nodes), Ketama(nodes, dialect="uhashring")
    assert c_like.points() == next_one.points()
    # The text "a-0" is the text of a point of "a".
    for number in range(40):
        key = f"a-{number}"
        assert (c_like[key], c_like.point(key)) == ("a", c_like.hash(key))
        assert next_one.point(key) != next_one.hash(key)


def test_equal_points_are_ordered_by_server() -> None:
    """libmemcached uses the same text for "h" and "h:11211", so all their points are equal."""
    first = Ketama(["h", "h:11211"], dialect="libmemcached")
    assert {first[key] for key in KEYS} == {"h"}
    assert {Ketama(["h:11211", "h"], dialect="libmemcached")[key] for key in KEYS} == {"h:11211"}
    assert first.nodes("a", 2) == ("h", "h:11211")


@every_dialect
def test_server_without_a_point_comes_last(dialect: Any) -> None:
    places = Ketama({"light": 1, "a": 1_000_000, "b": 1_000_000}, dialect=dialect)
    assert "light" not in {name for _, name in places.points()}
    for key in KEYS:
        preferred = places.nodes(key, 3)
        assert preferred[2] == "light"
        assert preferred[0] == places[key]


@every_dialect
def test_shares_follow_weights(dialect: Any) -> None:
    places = Ketama({"a": 1, "b": 2, "c": 5}, dialect=dialect)
    counts = Counter(places.node_many(f"key-{number}" for number in range(20_000)))
    for name, weight in (("a", 1), ("b", 2), ("c", 5)):
        assert counts[name] / 20_000 == pytest.approx(weight / 8, rel=0.35)


@pytest.mark.parametrize("weight", [0.5, 1.5, 2.0000001])
def test_invalid_weight_is_refused(weight: float) -> None:
    with pytest.raises(InvalidArgument, match="whole number"):
        Ketama([Member("a", weight)])
    assert Ketama({"a": 2.0}) == Ketama({"a": 2})


@pytest.mark.parametrize("dialect", ["ketama", "", None, 3, "LIBKETAMA"])
def test_unknown_dialect_is_refused(dialect: Any) -> None:
    with pytest.raises(InvalidArgument, match="'libketama', 'libmemcached', 'uhashring'"):
        Ketama(["a"], dialect=dialect)
