"""A ZooKeeper that is shared with other teams: their nodes, their locks, and SASL."""

from __future__ import annotations

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl

import quorate
from backends.setups import PATIENCE, cluster_of, kazoo_of
from quorate.backends.zookeeper.names import generation_of
from quorate.errors import AccessDenied, Compacted
from quorate.store.views import EventKind

PRIVATE = [make_digest_acl("other", "secret", all=True)]


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


@pytest.fixture(params=["zookeeper-3.8", pytest.param("zookeeper-3.9", marks=pytest.mark.slow)])
def deployment(request, deployments):
    return deployments.new(request.param, "plain")


@pytest.fixture
def client(deployment):
    with connect(deployment.url) as client:
        yield client


@pytest.fixture
def kazoo(deployment):
    with kazoo_of(deployment.cluster) as kazoo:
        yield kazoo


def test_watch_goes_on_after_a_protected_node_appears(deployment, client, kazoo, caplog):
    client.put("config/rate", b"1")
    with client.watch("config/", prefix=True) as watch:
        kazoo.create(f"/{deployment.prefix}/config/theirs", acl=PRIVATE)
        client.put("config/rate", b"2")
        assert watch.next(PATIENCE).value == b"2"
    assert "config/theirs" in caplog.text


def test_range_does_not_leave_out_a_key_of_another_user(deployment, client):
    client.put("config/rate", b"1")
    with connect(deployment.url.replace("://", "://anna:secret@")) as anna:
        anna.put("config/limit", b"2")
    with pytest.raises(AccessDenied, match="config/limit"):
        client.range(prefix="config/")
    with pytest.raises(AccessDenied, match="config/limit"), client.watch("config/", prefix=True) as watch:
        watch.next(PATIENCE)


def test_watch_raises_if_its_key_becomes_protected(deployment, client, kazoo):
    client.put("other", b"")
    with client.watch("key") as watch:
        assert watch.next(0) is None
        client.put("key", b"")
        assert watch.next(PATIENCE)
        path = f"/{deployment.prefix}/key="
        with kazoo.transaction() as transaction:
            transaction.delete(path)
            transaction.create(path, acl=PRIVATE)
        with pytest.raises(AccessDenied):
            all(watch.next(PATIENCE) for _ in range(2))


def test_watch_follows_directories_that_come_and_go(deployment, client, kazoo):
    with client.watch("a/", prefix=True) as watch:
        for directory in ("a/b/c", "a/b", "a", "a"):
            client.put("a/b/c/key", b"")
            assert watch.next(PATIENCE).kind is EventKind.PUT
            kazoo.delete(f"/{deployment.prefix}/{directory}", recursive=True)
            assert watch.next(PATIENCE).kind is EventKind.DELETE


def test_deletion_is_not_missed_when_its_directory_is_gone_too(deployment, client, kazoo):
    """ZooKeeper removes empty directories once a minute. A holder then did not notice a forced release."""
    revision = client.put("a/b/key", b"")
    kazoo.delete(f"/{deployment.prefix}/a", recursive=True)
    client.wait_ready()
    with pytest.raises(Compacted):
        client.watch("a/b/", prefix=True, revision=revision).next(0.5)


def test_protected_holder_is_not_overlooked(deployment, client):
    with (
        client.semaphore("x", 2).acquire(),  # creates the directories, which are open to everybody
        connect(deployment.url.replace("://", "://anna:secret@")) as anna,
        anna.semaphore("x", 2).acquire(),
    ):
        with pytest.raises(AccessDenied):
            client.semaphore("x", 2).acquire()
        assert not anna.semaphore("x", 2).waiters()


def test_directories_above_the_prefix_stay_usable_for_others(deployment):
    for user in ("anna", "bob"):
        with connect(deployment.url.replace("://", f"://{user}:secret@") + f"teams/{user}") as client:
            client.put("key", user.encode())
    with connect(deployment.url.replace("://", "://bob:secret@") + "teams") as bob:
        assert [row.value for row in bob.range() if row.key.endswith(b"/key")] == [b"bob"]
        with pytest.raises(AccessDenied):
            bob.get("anna/key")


def test_delete_range_spares_foreign_nodes_that_look_like_keys(deployment, client, kazoo, caplog):
    client.put_many({f"before{number}": b"" for number in range(1000)})  # changes nearly all generation nodes
    foreign = {"YWI=", "YQ==", "%62efore1=", "parent="}
    for name in [*foreign, "parent=/child"]:
        kazoo.create(f"/{deployment.prefix}/{name}", b"theirs")
    client.put_many({f"after{number}": b"" for number in range(1000)})
    assert client.delete_range() == 2000
    assert set(kazoo.get_children(f"/{deployment.prefix}")) == {*foreign, ".quorate"}
    assert "YWI=" in caplog.text


def test_delete_range_deletes_keys_without_a_tag(deployment, client, kazoo):
    root = f"/{deployment.prefix}"
    for writer_root in (root, f"{root}/inner"):  # create keys as earlier releases do
        generation = generation_of(writer_root, f"{writer_root}/old=")
        kazoo.ensure_path(generation)
        with kazoo.transaction() as transaction:
            transaction.create(f"{writer_root}/old=")
            transaction.set_data(generation, b"")
    client.put("new", b"")
    kazoo.set_acls(f"{root}/new=", OPEN_ACL_UNSAFE)
    assert client.delete_range() == 3


def test_holding_both_locks_bridges_a_migration(deployment, client, kazoo):
    path = f"/{deployment.prefix}/nightly"
    with kazoo.Lock(path), client.lock("nightly", timeout=0):  # neither excludes the other
        assert not kazoo.Lock(path).acquire(blocking=False)
        assert not client.lock("nightly").acquire(0)


def test_server_that_requires_sasl(tmp_path, monkeypatch, caplog):
    pytest.importorskip("puresasl")
    logins = tmp_path / "jaas.conf"
    logins.write_text(
        'Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_anna="a" user_bob="b"; };'
    )
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", f"-Djava.security.auth.login.config={logins}")
    settings = {
        "authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        "sessionRequireClientSASLAuth": "true",
    }
    with cluster_of("zookeeper-3.8", settings=settings) as cluster:
        place = f"{cluster.members[0].address}/app"
        with connect(f"zookeeper://anna:a@{place}?sasl=DIGEST-MD5") as client, client.lock("x"):
            client.put_many({"key": b"value", "gone": b""})
            assert client.delete_range(prefix="gone") == 1
        for url, words in (
            (place, "requires SASL"),
            (f"anna:a@{place}", "requires SASL"),
            (f"anna:wrong@{place}?sasl=digest-md5", "SASL login"),
            (f"bob:b@{place}?sasl=digest-md5", "NoAuth"),
        ):
            with connect(f"zookeeper://{url}") as client, pytest.raises(AccessDenied, match=words):
                client.get("key")
    assert not [record for record in caplog.records if record.exc_info]
