"""Several keys at one revision, the time that a key has left, and transactions that read."""

import threading

import pytest

import quorate
from api.faces import ExternalService
from quorate import op
from quorate.errors import InvalidArgument, LimitExceeded


@pytest.fixture
def nodes_only(one_node):
    if isinstance(one_node, ExternalService):
        pytest.skip("only Quorate's nodes have this")


@pytest.mark.parametrize("consistency", ["linearizable", "local"])
def test_get_many_has_a_row_or_none_for_each_key(client, consistency):
    client.put_many({"a": b"1", "c": b"3"})
    rows = client.get_many(iter(["c", b"b", "a", "c"]), consistency=consistency)
    assert [row and (row.key, row.value) for row in rows] == [(b"c", b"3"), None, (b"a", b"1"), (b"c", b"3")]
    assert rows[2] == client.get("a")
    assert client.get_many([], consistency=consistency) == []


@pytest.mark.parametrize("consistency", ["linearizable", "local"])
def test_get_many_never_shows_half_a_transaction(client, consistency):
    keys, done = [f"k{number}" for number in range(8)], threading.Event()

    def write():
        for number in range(60):
            parts = [op.put(key, b"%d" % number) if number % 3 else op.delete(key) for key in keys]
            client.transaction().then(*parts).commit()
        done.set()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        while not done.is_set():
            assert len({row and row.value for row in client.get_many(keys, consistency=consistency)}) == 1
    finally:
        writer.join()


@pytest.mark.parametrize("keys", ["key", b"key", None, [""], [7]])
@pytest.mark.parametrize("consistency", ["linearizable", "local"])
def test_get_many_refuses_what_is_not_a_list_of_keys(client, keys, consistency):
    with pytest.raises(InvalidArgument, match="key"):
        client.get_many(keys, consistency=consistency)


def test_get_many_is_bounded(client):
    with pytest.raises(LimitExceeded, match="at most 10,000"):
        client.get_many(map(str, range(10_001)))


@pytest.mark.usefixtures("nodes_only")
def test_rows_that_do_not_fit_into_an_answer_are_refused(one_node):
    with quorate.connect(f"quorate://{one_node.address}") as client:
        client.put("too-many-rows", bytes(1 << 20))
        with pytest.raises(LimitExceeded, match="32 MiB"):
            client.get_many(["too-many-rows"] * 40)
        assert len(client.get_many(["too-many-rows"] * 3)) == 3
        client.delete("too-many-rows")


def test_ttl_is_none_without_a_deadline(client):
    client.put_many({"lasting": b"", "missing-not": b""})
    assert (client.ttl("lasting"), client.ttl("missing")) == (None, None)


@pytest.mark.usefixtures("nodes_only")
def test_ttl_is_what_a_key_has_left(client):
    client.put("session/2", b"", ttl=50)
    client.increment("session", ttl=1000)
    client.increment("session")
    assert 900 < client.ttl("session") <= 1000
    assert client.ttl("session/") is None
    client.put("session", b"")
    assert client.ttl("session") is None


def test_max_age_is_met_while_the_cluster_answers(client):
    client.put("k", b"v")
    for max_age in (0, 0.001, 30):
        options = {"consistency": "local", "max_age": max_age}
        assert client.get("k", **options).value == client.get_many(["k"], **options)[0].value == b"v"
        assert len(client.range(**options)) == client.count(**options) == 1
    assert 0 <= client.age < 30


@pytest.mark.parametrize("max_age", [-1, True, "1", float("nan"), float("inf")])
def test_invalid_max_age_is_refused(client, max_age):
    with pytest.raises(InvalidArgument, match="max_age"):
        client.get("k", consistency="local", max_age=max_age)


def test_max_age_of_a_linearizable_read_is_refused(client):
    with pytest.raises(InvalidArgument, match="local reads"):
        client.get("k", max_age=1)


def test_transaction_of_gets_sees_the_writes_that_were_submitted_before(client):
    for number in range(20):
        future = client.submit(op.put("k", b"%d" % number))
        assert client.transaction().then(op.get("k")).commit().results[0].value == b"%d" % number
        future.result()


@pytest.mark.usefixtures("nodes_only")
def test_transaction_of_gets_needs_no_log_entry(client):
    revision = client.put("k", b"v")
    commits = [client.transaction().then(op.get("k"), op.get("missing")).commit() for _ in range(20)]
    assert {(bool(done), done.results[0].key, done.results[1]) for done in commits} == {(True, b"k", None)}
    assert revision <= commits[-1].revision < revision + 10
