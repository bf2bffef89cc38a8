"""An open watch ends only if changes of its own keys were dropped from the history."""

import random

import pytest

import quorate
from node.clusters import Cluster, until
from quorate.api.core import Core
from quorate.client.embedded import EmbeddedBackend
from quorate.store import commands
from quorate.store.views import Limit

HISTORY = 50


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.leader(60).execute(commands.set_limits({Limit.HISTORY_EVENTS: HISTORY}))
        yield cluster


@pytest.fixture(params=["embedded", "remote"])
def client(request, cluster):
    leader = cluster.leader(60)
    if request.param == "embedded":
        whole = quorate.Client(Core(EmbeddedBackend(leader)))
    else:
        whole = quorate.connect(f"quorate://{leader.address}?timeout=60")  # it moves its watches to a follower later
    with whole:
        yield whole.namespace(f"{request.node.name}/")


def replace_history(cluster, client):
    for number in range(HISTORY + 5):
        revision = client.put(f"other/{number}", b"")
        until(lambda: all(node.reader.revision >= revision for node in cluster.running))  # noqa: B023


@pytest.mark.parametrize("prefix", [False, True])
def test_changes_of_other_keys_do_not_end_a_watch(cluster, client, prefix):
    with client.watch("mine", prefix=prefix) as watch, client.watch("mine", revision=watch.revision) as resumed:
        for value in (b"1", b"2"):
            replace_history(cluster, client)
            client.put("mine", value)
            assert watch.next(60).value == resumed.next(60).value == value
        replace_history(cluster, client)
        assert watch.next(0.05) is None


def test_dropped_change_of_its_own_key_ends_a_watch(cluster, client):
    with client.watch("mine") as watch:
        client.put("mine", b"")
        client.delete("mine")
        replace_history(cluster, client)
        with pytest.raises(quorate.Compacted):
            watch.next(60)


def test_watches_return_exactly_their_changes_or_end_for_one_of_them(cluster):
    rng = random.Random(1)
    ranges = [("a", False), ("a", True), ("ab", True), ("abc", False), ("b", True)]
    written = []  # (revision, key)
    ended = returned = 0
    with quorate.Client(Core(EmbeddedBackend(cluster.leader(60)))) as whole:
        client = whole.namespace("random/")
        watches = {keys: client.watch(keys[0], prefix=keys[1]) for keys in ranges}
        for _ in range(1500):
            [key] = rng.choices(["other", "a", "ab", "abc", "b"], [100, 2, 2, 10, 1])
            written.append((client.put(key, b""), key))
            if rng.random() > 0.1:
                continue
            name, prefix = keys = rng.choice(ranges)
            watch = watches[keys]
            owed = [
                (revision, key)
                for revision, key in written
                if revision > watch.revision and (key.startswith(name) if prefix else key == name)
            ]
            if owed and owed[0] not in written[-HISTORY:]:
                with pytest.raises(quorate.Compacted):
                    watch.next(60)
                watches[keys] = client.watch(name, prefix=prefix)
                ended += 1
            else:
                events = [watch.next(60) for _ in owed]
                assert [(event.revision, event.key.decode()) for event in events] == owed
                returned += len(events)
    assert ended > 5
    assert returned > 50
