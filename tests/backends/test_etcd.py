"""Behavior specific to etcd: compaction, a full database, logins, prefixes and its proxy."""

from __future__ import annotations

import shutil

import pytest

import quorate
from backends.servers import ETCD
from backends.setups import PATIENCE, ask, cluster_of, put_directly
from cli.running import Command
from quorate.backends.etcd.members import Members
from quorate.backends.etcd.wire import MemberConnection
from quorate.backends.reply import failed
from quorate.errors import AccessDenied, Compacted, LockLost, Rejected
from quorate.testing.torture.proxy import CLIENT, Network
from recipes.waiting import until


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


@pytest.mark.parametrize("setup", ["plain", "proxy"])
def test_watch_raises_compacted_if_changes_are_gone_after_a_disconnect(deployments, setup):
    deployment = deployments.new(ETCD, setup)
    address = deployment.url.split("/")[2]
    with (
        Network(1) as network,
        connect(deployment.url.replace(address, network.open("m0", 0, address))) as client,
        connect(deployment.writer_url) as writer,
    ):
        changing, idle = [client.watch("key"), client.watch("k", prefix=True)], client.watch("idle")
        writer.put_many({"key": b"first", "idle": b"first"})
        assert all(watch.next(PATIENCE).value == b"first" for watch in [*changing, idle])
        network.set([(CLIENT, "m0"), ("m0", CLIENT)], cut=True)
        client._core.backend.service._channel.connection.fail("the test does not wait for the timeout")
        until(lambda: client._core.backend.service.trouble, PATIENCE)
        revisions = [writer.put("key", b"%d" % number) for number in range(7)]
        ask(deployment.cluster, "/v3/kv/compaction", {"revision": revisions[-1]})
        network.mend()
        for watch in changing:
            with pytest.raises(Compacted):
                watch.next(PATIENCE)
        assert idle.next(0.3) is None
        with pytest.raises(Compacted):
            writer.watch("key", revision=revisions[0]).next(PATIENCE)
        with client.watch("key", revision=client.range().revision) as watch:
            writer.put("key", b"last")
            assert watch.next(PATIENCE).value == b"last"


def test_full_database_can_be_read_and_emptied():
    with cluster_of(ETCD, settings={"quota-backend-bytes": 1 << 20}) as cluster, connect(cluster.url) as client:
        lock = client.lock("x")
        assert lock.acquire()
        client.put_many({f"key{number}": b"value" for number in range(200)})
        with pytest.raises(Rejected, match="space exceeded"):
            all(client.put("large", bytes(100_000)) for _ in range(1000))
        assert client.delete("key0")
        lock.release()
        with connect(cluster.url) as late:
            assert not late.lock("x").holders()
            assert late.get("key1").value == b"value"
            assert late.delete("key1")
            assert late.delete_range(prefix="key") == 198
            with pytest.raises(Rejected, match="disarm its alarm"):
                late.put("key", b"")


def test_lock_command_reports_a_full_database_instead_of_waiting(tmp_path):
    with cluster_of(ETCD, settings={"quota-backend-bytes": 1 << 20}) as cluster, connect(cluster.url) as client:
        with pytest.raises(Rejected, match="space exceeded"):
            all(client.put("large", bytes(100_000)) for _ in range(1000))
        with Command("lock", "--url", cluster.url, "nightly", "true", cwd=tmp_path) as command:
            assert command.process.wait(PATIENCE) == 2
            command.line("disarm its alarm")


def test_refused_login_is_not_repeated_for_each_call(deployments, monkeypatch):
    logins = []
    greet = Members._greet
    monkeypatch.setattr("quorate.backends.etcd.leases.REFUSAL_SECONDS", (600.0, 600.0))
    monkeypatch.setattr(Members, "_greet", lambda self, connection: logins.append(self) or greet(self, connection))
    with connect(deployments.new(ETCD, "prefix-user").url.replace("secret", "wrong")) as client:
        with pytest.raises(AccessDenied):
            client.wait_ready()
        logins.clear()
        for call in [lambda: client.get("key"), lambda: client.put("key", b"")] * 5:
            with pytest.raises(AccessDenied):
                call()
        assert client._core.backend.service._renewer.members not in logins


def test_status_that_only_root_may_read_is_not_needed(deployments, monkeypatch):
    """etcd#21466. The test server allows the request, so the refusal is injected."""
    real = MemberConnection.ask

    def refuse_status(self, method, request):
        return failed(AccessDenied("permission denied")) if "Status" in method else real(self, method, request)

    monkeypatch.setattr(MemberConnection, "ask", refuse_status)
    with connect(deployments.new(ETCD, "prefix-user").url) as client, client.lock("x"):
        assert client.status()["version"] == ""


def test_prefix_with_a_leading_slash(shared_cluster):
    cluster = shared_cluster(ETCD)
    put_directly(cluster, "/billing/rate")
    with connect(f"{cluster.url}?namespace=/billing/") as client, client.lock("x"):
        assert [(row.key, row.value) for row in client.range()] == [(b"rate", b"theirs")]


def test_lease_is_renewed_through_the_proxy(deployments):
    with connect(deployments.new(ETCD, "proxy").url) as client, client.lock("x", lease=5) as lock:
        session = client._core.backend.pooled(5.0)
        first = session.deadline
        until(lambda: session.deadline > first + 2.5, PATIENCE)
        assert lock.held


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("flags", [("--bump-revision=1000000", "--mark-compacted"), ()], ids=["flags", "no flags"])
def test_restore_ends_watches_and_its_flags_keep_tokens_growing(tmp_path, flags):
    with cluster_of(ETCD) as cluster, connect(cluster.url) as client:
        (member,) = cluster.members
        client.put("config/rate", b"1")
        member.process.terminate()  # so that the database has all writes
        member.process.wait()
        backup = shutil.copy(member.folder / "data/member/snap/db", tmp_path)
        cluster.start()
        with client.watch("config/", prefix=True) as watch, client.mapping("config/") as settings:
            client.put("config/rate", b"2")
            assert watch.next(PATIENCE).value == b"2"
            until(lambda: settings.value == {"rate": 2}, PATIENCE)
            with client.lock("x") as lock:
                token = lock.token
            member.kill()
            cluster.service.restore(member, backup, *flags)
            cluster.start()
            with pytest.raises(Compacted):
                watch.next(PATIENCE)
            until(lambda: settings.value == {"rate": 1}, PATIENCE)
            with connect(cluster.url) as other, other.lock("x") as lock:
                other.put("config/rate", b"3")
                until(lambda: settings.value == {"rate": 3}, PATIENCE)
                assert lock.token > token or not flags


@pytest.mark.slow
def test_proxy_that_cannot_renew_the_lease_of_a_user_is_named(deployments, caplog):
    """The proxy of 3.6 renews leases without the token of its client, and does not pass on the refusal."""
    with connect(deployments.new("etcd-3.6", "proxy-user").url) as client:
        lock = client.lock("x", lease=4)
        assert lock.acquire()
        until(lambda: not lock.held, PATIENCE)
        with pytest.raises(LockLost):
            lock.release()
        until(lambda: "grpc-proxy" in caplog.text, PATIENCE)
    assert caplog.text.count("put the members' addresses in the URL") == 1


@pytest.mark.slow
def test_watch_that_the_proxy_drops_raises(deployments, monkeypatch):
    """The proxy opens all watches with the token of the first one, and does not pass on the refusal."""
    monkeypatch.setattr("quorate.backends.etcd.watch.CREATE_SECONDS", 0.5)
    monkeypatch.setattr("quorate.backends.sessions.TTL_SECONDS", 5.0)
    first, second = deployments.new(ETCD, "proxy-user"), deployments.new(ETCD, "prefix-user")
    proxy = first.url.rpartition("@")[2].partition("/")[0]
    with connect(first.url) as client, connect(first.writer_url) as writer, client.watch("key") as watch:
        writer.put("key", b"first")
        assert watch.next(PATIENCE).value == b"first"
        writer.put("key", b"second")
        assert watch.next(PATIENCE).value == b"second"
        with (
            connect(second.url.replace(second.cluster.members[0].address, proxy)) as other,
            pytest.raises(AccessDenied, match="grpc-proxy"),
        ):
            other.watch("key").next(PATIENCE)
