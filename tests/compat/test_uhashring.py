"""The drop-in for uhashring, compared with a second implementation of the rules and with uhashring itself."""

from __future__ import annotations

import copy
import hashlib
import os
import pickle
import random
import signal
import threading
import types
from bisect import bisect_right
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from effort import effort
from quorate.compat.uhashring import HashRing
from quorate.errors import InvalidArgument, LimitExceeded, QuorateError

NAMES = [f"node{number}" for number in range(8)]
KEYS = ["", "test", "zoro", "coconut", "größe", "x" * 200, 7, 1.5, None, b"bytes", ("a", 1), UUID(int=5)]
KEYS += [f"key-{number}" for number in range(200)]
MODES = [{}, {"hash_fn": "ketama"}]


def oracle_default(nodes: dict[str, int], vnodes: int = 160) -> dict[int, str]:
    """Build the default ring by its rule: MD5 of "{node}-{w}" as one big-endian number."""
    return {
        int.from_bytes(hashlib.md5(f"{name}-{number}".encode()).digest(), "big"): name
        for name, weight in nodes.items()
        for number in range(vnodes * weight)
    }


def oracle_ketama(nodes: dict[str, int], vnodes: int = 40, replicas: int = 4) -> dict[int, str]:
    """Build the ketama ring by its rule: exact integer shares, and four little-endian words of each digest."""
    ring = {}
    for name, weight in nodes.items():
        for number in range(vnodes * len(nodes) * weight // sum(nodes.values())):
            digest = hashlib.md5(f"{name}-{number}".encode()).digest()
            for word in range(replicas):
                ring[int.from_bytes(digest[4 * word : 4 * word + 4], "little")] = name
    return ring


def owner(ring: dict[int, str], points: list[int], hashed: int) -> str:
    """Return the owner of the first point after a hash; ``points`` are the sorted keys of ``ring``."""
    return ring[points[bisect_right(points, hashed) % len(points)]]


ANY_NAME = st.text(min_size=1, max_size=80).filter(lambda name: name == name.strip().strip("\ufeff\u200b"))


@settings(max_examples=effort(25))
@given(nodes=st.dictionaries(ANY_NAME, st.integers(1, 5), min_size=1, max_size=12))
def test_placements_follow_the_rules(nodes: dict[str, int]) -> None:
    try:
        "".join(nodes).encode()
    except UnicodeEncodeError:
        with pytest.raises(UnicodeEncodeError):
            HashRing(nodes)
        return
    default, ketama = oracle_default(nodes), oracle_ketama(nodes)
    rings = HashRing(nodes), HashRing(nodes, hash_fn="ketama")
    assert rings[0].ring == default
    assert rings[1].ring == ketama
    default_points, ketama_points = sorted(default), sorted(ketama)
    for key in KEYS:
        digest = hashlib.md5(str(key).encode()).digest()
        assert rings[0].get_node(key) == owner(default, default_points, int.from_bytes(digest, "big"))
        assert rings[1].get_node(key) == owner(ketama, ketama_points, int.from_bytes(digest[:4], "little"))


def test_known_hashes() -> None:
    assert HashRing(hash_fn="ketama").hashi("test") == 3446378249
    assert HashRing().get_key("test") == 12707736894140473154801792860916528374
    assert HashRing(hash_fn="ketama").hashi("test", replica=1) != 3446378249


# Compare the results of the same calls with uhashring itself.


def small_hash(key: object) -> int:
    """A hash function with many collisions."""
    return sum(str(key).encode()) % 97


def text_hash(key: object) -> str:
    return str(key)[::-1]


def twin(**options: Any) -> tuple[Any, HashRing]:
    uhashring = pytest.importorskip("uhashring")
    return uhashring.HashRing(**copy.deepcopy(options)), HashRing(**options)


def agree(theirs: Any, ours: HashRing, keys: list[object]) -> None:
    for name in ("ring", "continuum", "conf", "nodes", "distribution", "size", "_keys", "_ring", "_nodes"):
        assert getattr(ours, name) == getattr(theirs, name), name
    for name in ("get_points", "get_nodes", "get_instances"):
        assert getattr(ours, name)() == getattr(theirs, name)(), name
    getters = ["get", "get_node", "get_node_instance", "get_node_hostname", "get_node_port", "get_node_pos"]
    getters += ["get_node_weight", "get_server", "get_key", "__getitem__"]
    for key in keys:
        for name in getters:
            assert getattr(ours, name)(key) == getattr(theirs, name)(key), (name, key)
    for key in keys[:3]:
        for size in (None, 0, 1, 2, 3, 100):
            for unique in (True, False):
                assert list(ours.range(key, size, unique)) == list(theirs.range(key, size, unique))
        assert list(ours.iterate_nodes(key)) == list(theirs.iterate_nodes(key))
        assert list(ours.iterate_nodes(key, False)) == list(theirs.iterate_nodes(key, False))


CONFIGURATIONS = st.one_of(
    st.integers(1, 4),
    st.fixed_dictionaries(
        {},
        optional={
            "weight": st.integers(0, 3),
            "vnodes": st.integers(0, 12),
            "port": st.integers(1, 9),
            "instance": st.sampled_from(["redis", "memcached"]),
            "nodename": st.sampled_from(NAMES),
            "unknown": st.none(),
        },
    ),
)
STEPS = st.lists(
    st.tuples(st.sampled_from(["add", "add", "plain", "remove", "regenerate"]), st.sampled_from(NAMES), CONFIGURATIONS),
    max_size=12,
)


def applied(ring: Any, step: str, name: str, conf: object) -> type[Exception] | None:
    """Apply one step to a ring. Return the type of the raised exception."""
    try:
        if step == "add":
            ring.add_node(name, conf)
        elif step == "plain":
            ring.add_node(name)
        elif step == "remove":
            ring.remove_node(name)
        else:
            ring.regenerate()
    except (KeyError, ZeroDivisionError) as error:
        return type(error)
    return None


@pytest.mark.parametrize("hash_fn", [None, "ketama", small_hash, text_hash], ids=lambda fn: getattr(fn, "__name__", fn))
@settings(max_examples=effort(40))
@given(nodes=st.dictionaries(st.sampled_from(NAMES), CONFIGURATIONS, max_size=5), steps=STEPS)
def test_drop_in_agrees_with_uhashring_after_any_history(
    hash_fn: object, nodes: dict[str, object], steps: list[tuple[str, str, object]]
) -> None:
    try:
        theirs, ours = twin(nodes=nodes, hash_fn=hash_fn, vnodes=10)
    except ZeroDivisionError:
        return  # ketama without any weight: uhashring fails too
    for step, name, conf in steps:
        results = [applied(ring, step, name, conf) for ring in (theirs, ours)]
        if results[0] is not None and results[0] != results[1]:
            # The only difference: uhashring fails halfway when it removes a node without points.
            assert (step, results) == ("remove", [KeyError, None])
            return
        if results[0] is ZeroDivisionError:
            return  # uhashring is now inconsistent, and our ring is unchanged
    agree(theirs, ours, KEYS[:16])


@pytest.mark.parametrize("options", MODES, ids=["default", "ketama"])
def test_no_mismatch_on_a_hundred_nodes(options: dict[str, object]) -> None:
    chance = random.Random(20)
    nodes = {f"10.0.{number // 50}.{number}:6379": chance.randint(1, 5) for number in range(100)}
    theirs, ours = twin(nodes=nodes, **options)
    assert ours._keys == theirs._keys
    for number in range(5000):
        assert ours.get_server(f"key:{number}") == theirs.get_server(f"key:{number}")


@pytest.mark.parametrize("options", MODES, ids=["default", "ketama"])
def test_nodes_with_the_same_text(options: dict[str, object]) -> None:
    """1 and "1" share every point. The later one owns them, and its removal removes them."""
    theirs, ours = twin(nodes=[1, "1", 2], **options)
    agree(theirs, ours, KEYS)
    for ring in (theirs, ours):
        ring.add_node(1, {"weight": 2})
    agree(theirs, ours, KEYS)
    for ring in (theirs, ours):
        ring.remove_node("1")
    agree(theirs, ours, KEYS)
    agree(theirs, pickle.loads(pickle.dumps(ours)), KEYS)


@pytest.mark.parametrize("replicas", [1, 3, 4])
def test_replicas(replicas: int) -> None:
    theirs, ours = twin(nodes=[1, 2, 3, 4], hash_fn="ketama", replicas=replicas)
    agree(theirs, ours, KEYS)
    assert ours.runtime._replicas == replicas


def test_weight_function_is_called_again_by_regenerate() -> None:
    weights = {"node1": 1, "node2": 2}
    seen: list[dict[str, object]] = []

    def weight_fn(**conf: object) -> int:
        seen.append(conf)
        return weights[str(conf["nodename"])]

    theirs, ours = twin(nodes=["node1", "node2"], weight_fn=weight_fn)
    agree(theirs, ours, KEYS[:9])
    assert {"hostname", "instance", "nodename", "port", "vnodes", "weight"} == set(seen[0])
    weights["node2"] = 1
    for ring in (theirs, ours):
        ring.regenerate()
    agree(theirs, ours, KEYS[:9])
    assert ours.distribution == {"node1": 160, "node2": 160}


def test_types_and_aliases() -> None:
    ring = HashRing({"node1": 1, "node2": {"instance": "b", "port": 2}})
    assert isinstance(ring.get_nodes(), type({}.keys()))
    assert isinstance(ring.distribution, Counter)
    assert isinstance(ring.range("test"), types.GeneratorType)
    assert isinstance(ring.iterate_nodes("test"), types.GeneratorType)
    assert ring.add_node == ring.__setitem__
    assert ring.remove_node == ring.__delitem__
    assert ring.get_node_instance == ring.__getitem__
    assert ring.get_instances() == ["b"]
    assert "node1" in repr(ring)


def test_configuration_changed_in_place_is_used() -> None:
    ring = HashRing(["node1"])
    ring.conf["node1"]["instance"] = "connection"
    assert ring["any"] == "connection"


def test_continuum_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    ring = HashRing(["node1"], vnodes=2)
    ring.print_continuum()
    lines = capsys.readouterr().out.splitlines()
    assert lines == ["Numpoints in continuum: 2"] + [f"node1 ({point})" for point in ring._keys]
    HashRing().print_continuum()
    assert capsys.readouterr().out == "Continuum empty\n"


def test_an_empty_ring() -> None:
    ring = HashRing()
    assert (ring.get("a"), ring["a"], ring.get_node("a"), ring.get_server("a"), ring.get_node_pos("a")) == (None,) * 5
    assert list(ring.iterate_nodes("a")) == [None]
    assert list(ring.range("a")) == []
    assert ring.size == 0


@pytest.mark.parametrize("nodes", [None, ("a",), 3, {"a"}, {"node1": "fail"}, {"node1": None}])
def test_nodes_of_an_unsupported_type_are_refused(nodes: object) -> None:
    with pytest.raises(ValueError, match="should be") as caught:
        HashRing(nodes)
    assert isinstance(caught.value, InvalidArgument)


@pytest.mark.parametrize("options", [{"weight_fn": 12}, {"weight_fn": "coconut"}, {"hash_fn": 12}, {"hash_fn": "md5"}])
def test_functions_that_are_not_callable_are_refused(options: dict[str, object]) -> None:
    with pytest.raises(TypeError, match="callable"):
        HashRing(["a"], **options)


def test_bounds() -> None:
    with pytest.raises(IndexError):
        HashRing(["a"], hash_fn="ketama", replicas=5)
    for options in MODES:
        with pytest.raises(LimitExceeded, match="at most"):
            HashRing({"a": 10**9}, **options, vnodes=10**7)
        with pytest.raises(TypeError):
            HashRing({"a": {"weight": 0.5}}, **options)
    with pytest.raises(KeyError, match="node9"):
        del HashRing(["a"])["node9"]
    assert issubclass(LimitExceeded, QuorateError)


# Improvements over uhashring that do not change placements.


@pytest.mark.parametrize("options", MODES, ids=["default", "ketama"])
def test_readers_are_not_disturbed_by_a_replaced_node(options: dict[str, object]) -> None:
    ring = HashRing({name: {"instance": name} for name in NAMES}, **options)
    stop = threading.Event()
    errors: list[BaseException] = []
    lookups = [0] * 2

    def read(slot: int) -> None:
        try:
            while not stop.is_set():
                for key in range(100):
                    assert ring[key] in NAMES
                    assert ring.get_node(key) in NAMES
                    conf = ring.get(key)
                    assert conf is not None
                    assert ring.get_server(key) is not None
                    assert 1 <= sum(1 for _ in ring.range(key, 3)) <= 3
                lookups[slot] += 1
        except BaseException as error:
            errors.append(error)

    readers = [threading.Thread(target=read, args=(slot,)) for slot in range(2)]
    for reader in readers:
        reader.start()
    try:
        for round_ in range(10_000):
            del ring["node3"]
            ring.add_node("node3", {"instance": "node3"})
            if errors or (round_ >= 100 and min(lookups) >= 20):
                break
    finally:
        stop.set()
        for reader in readers:
            reader.join()
    assert not errors, errors[0]
    assert min(lookups) >= 20


@pytest.mark.parametrize("options", [*MODES, {"hash_fn": text_hash}], ids=["default", "ketama", "function"])
def test_rings_can_be_pickled_and_copied(options: dict[str, object]) -> None:
    ring = HashRing({"node1": 1, "node2": {"weight": 2, "port": 3}}, vnodes=20, **options)
    ring.add_node("node3")
    for other in (pickle.loads(pickle.dumps(ring)), copy.deepcopy(ring)):
        assert other.ring == ring.ring
        assert other.conf == ring.conf
        assert [other.get_node(key) for key in KEYS] == [ring.get_node(key) for key in KEYS]
        other.remove_node("node1")
        assert "node1" in ring.get_nodes()
        other.add_node("node1")
        assert other.distribution["node1"] == ring.distribution["node1"]


@pytest.mark.parametrize("options", MODES, ids=["default", "ketama"])
def test_failed_change_leaves_the_ring_unchanged(options: dict[str, object]) -> None:
    ring = HashRing(["node1", "node2"], **options)
    before = (dict(ring.ring), copy.deepcopy(ring.conf), Counter(ring.distribution))
    with pytest.raises(TypeError):
        ring.add_node("node3", {"weight": "heavy", "vnodes": 1.5})
    with pytest.raises(ValueError, match="should be"):
        ring.add_node("node3", "fail")
    assert (ring.ring, ring.conf, ring.distribution) == before


def test_node_without_points_can_be_removed() -> None:
    ring = HashRing({"node1": 1, "idle": 0})
    assert ring.get_nodes() == {"node1", "idle"}
    ring.remove_node("idle")
    assert ring.get_nodes() == {"node1"}


def test_damaged_pickle_is_refused() -> None:
    from quorate.compat.uhashring._continuum import WideContinuum

    continuum = WideContinuum().changed((), [("a", 3)])
    names, points = continuum.__reduce__()[1]  # type: ignore[misc]
    assert WideContinuum(names, points).hashes() == continuum.hashes()
    with pytest.raises(InvalidArgument, match="whole number"):
        WideContinuum(names, points[:-1])
    with pytest.raises(InvalidArgument, match="not there"):
        WideContinuum((), points)


def test_forked_child_changes_the_ring_while_a_thread_of_its_parent_does() -> None:
    changes, may_continue = threading.Event(), threading.Event()
    parent = os.getpid()

    def weight(**_: Any) -> int:
        if os.getpid() == parent:
            changes.set()
            may_continue.wait(30)
        return 1

    ring = HashRing(weight_fn=weight)
    changer = threading.Thread(target=lambda: ring.add_node("slow"))
    changer.start()
    assert changes.wait(30)
    child = os.fork()
    if child == 0:
        signal.alarm(10)  # ends it if it hangs
        ring.add_node("new")
        os._exit(0 if ring.get_node("key") == "new" else 1)
    assert os.waitpid(child, 0)[1] == 0
    may_continue.set()
    changer.join()
    assert ring.get_nodes() == {"slow"}


def test_weight_function_that_waits_for_another_change_is_no_deadlock(monkeypatch: pytest.MonkeyPatch) -> None:
    def weigh(**conf: Any) -> int:
        with ThreadPoolExecutor(1) as thread, pytest.raises(QuorateError, match="another thread"):
            thread.submit(ring.remove_node, "a").result()
        return 1

    monkeypatch.setattr("quorate.compat.uhashring.ring._CHANGE_SECONDS", 0)
    ring = HashRing(weight_fn=weigh)
    ring.add_node("a")
    assert ring.get_node("key") == "a"
