"""Operators learn which objects get no snapshot, and why."""

import dataclasses
import json
import subprocess
import sys
from dataclasses import dataclass, field

import pytest

import quorate
from node.secret_files import quorate_secret
from quorate.cli.data.held_snapshots import find_holds
from quorate.replicated.holds import HOLDS, read_holds
from quorate.testing import ProcessCluster
from replicated.objects import Journal, Stock, compact


@pytest.fixture
def cluster():
    with ProcessCluster(1) as cluster:
        yield cluster


def holds(client):
    return client._runner.run(read_holds(client._core, 60))


def try_snapshot(client, cls=Stock):
    client.replicated("stock", cls, log_bytes=1, timeout=60).close()


def hold_back(client):
    """Store a value that does not fit its annotation."""
    with client.replicated("stock", Misfit, timeout=60) as replica:
        replica.call(Misfit.spoil)
    try_snapshot(client, Misfit)


@dataclass
class Misfit:
    counts: dict[str, int] = field(default_factory=dict)

    @quorate.command
    def spoil(self) -> None:
        self.counts["a"] = self.counts["b"] = "many"

    @quorate.command
    def clear(self, padding: str) -> None:
        self.counts.clear()


def test_hold_is_shown_until_the_next_snapshot(threads):
    hold_back(threads)
    [hold] = holds(threads)
    assert hold.name == "stock"
    assert "counts" in hold.reason
    with threads.replicated("stock", Misfit, timeout=60) as replica:
        replica.call(Misfit.clear, 1000 * "x")
    compact(threads, Misfit)
    assert holds(threads) == []


def test_note_ends_with_its_object_and_counts_for_no_later_one():
    with quorate.local() as client:
        hold_back(client)
        [note] = client.range(prefix=HOLDS)
        client.replicated("stock", Misfit, timeout=60).delete()
        assert not client.count(prefix=HOLDS)
        client.put(note.key, note.value)  # as after a deletion by an earlier release
        client.put(HOLDS + b"other", b"not a note")
        assert holds(client) == []
        with client.replicated("stock", Stock, timeout=60) as replica:
            replica.call(Stock.add, "pen")
        assert holds(client) == []
        compact(client)
        assert client.get(note.key) is None


def test_error_of_a_class_that_encodes_itself_is_shown():
    class Broken(Journal):
        def snapshot(self):
            raise OSError("on purpose")

    with quorate.local() as client:
        with client.replicated("stock", Broken, timeout=60) as replica:
            replica.propose(b"line")
        try_snapshot(client, Broken)
        assert [hold.reason for hold in holds(client)] == ["encoding the state raised OSError('on purpose')"]


def test_snapshot_that_does_not_fit_into_the_store_is_shown():
    class Large(Journal):
        def snapshot(self):
            return bytes(40 << 20)

    with quorate.local() as client:
        client.set_limits(store_bytes=1 << 20)
        with client.replicated("stock", Large, timeout=60) as replica:
            replica.propose(b"line")
        try_snapshot(client, Large)
        [hold] = holds(client)
        assert "the store has no room" in hold.reason


def test_code_that_cannot_keep_unknown_values_is_shown():
    def class_of(*names):
        element = dataclasses.make_dataclass("Element", [(name, int) for name in names], frozen=True)

        @dataclass
        class Elements:
            elements: set[element] = field(default_factory=set)

            @quorate.command
            def add(self, elements: set[element]) -> None:
                self.elements |= elements

        return Elements, element

    (old, _), (new, element) = class_of("a"), class_of("a", "b")
    with quorate.local() as client:
        with client.replicated("stock", new, timeout=60) as replica:
            replica.call(new.add, {element(1, 1), element(1, 2)})
        try_snapshot(client, old)
        [hold] = holds(client)
        assert "cannot keep the unknown fields" in hold.reason


def test_holds_of_all_namespaces_are_found(cluster):
    with quorate.connect(cluster.url) as client:
        for namespace in ("shop/", "lab/"):
            hold_back(client.namespace(namespace))
        assert [hold.namespace for hold in holds(client.namespace("shop/"))] == ["shop/"]
    assert [(hold["namespace"], hold["name"]) for hold in find_holds(cluster.url, 60)] == [
        ("lab/", "stock"),
        ("shop/", "stock"),
    ]


def test_status_names_the_object_and_the_reason(cluster):
    with quorate.connect(cluster.url) as client:
        hold_back(client.namespace("shop/"))
    words = [sys.executable, "-m", "quorate", "status", "--url", cluster.url, "--timeout=60"]
    text = subprocess.check_output(words, text=True)
    assert "the replicated object 'stock' in the namespace 'shop/' gets no snapshot" in text
    assert "counts" in text
    [hold] = json.loads(subprocess.check_output([*words, "--json"]))["held_snapshots"]
    assert (hold["namespace"], hold["name"]) == ("shop/", "stock")


def test_replica_whose_grant_covers_only_its_namespace_leaves_its_note_there(tmp_path):
    quorate_secret("new", tmp_path / "cluster")
    quorate_secret("grant", "shop", "--secret", tmp_path / "cluster", "--write", "shop/", "-o", tmp_path / "shop")
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory", secret=tmp_path / "cluster") as node:
        url = f"quorate://{node.address}/shop/?timeout=60&secret={tmp_path / 'shop'}"
        with quorate.connect(url) as client:
            hold_back(client)
            assert [hold["name"] for hold in find_holds(url, 60)] == ["stock"]
            client.replicated("stock", Misfit, timeout=60).delete()
            assert client.count() == 0
