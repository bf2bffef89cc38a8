"""An open watch ends only if changes of its own keys were dropped, and a wait that is given up is withdrawn."""

from __future__ import annotations

import asyncio
import contextlib
import shutil

import pytest

import quorate
from backends.servers import CONSUL, ETCD
from backends.setups import PATIENCE, POSTGRES, SERVICES, ask, cluster_of
from polling import until
from quorate import aio
from quorate.backends import watches
from quorate.backends.postgres.watch import Watcher
from quorate.errors import Compacted
from quorate.store.views import EventKind


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


def mirrors_of(client):
    return [mirror for mirror, _ in list(client._core.backend._watches._mirrors.values()) if not mirror.has_ended]


def shrink_history(deployment):
    schema = deployment.prefix.replace("-", "_")
    deployment.cluster.sql(f"UPDATE {schema}.quorate_kv_head SET history_bytes = 20000")
    return schema


def flood(deployment, client):
    """Write and delete other keys, until the service has dropped all earlier history."""
    if deployment.url.startswith("postgres"):
        shrink_history(deployment)
    for _ in range(4):
        client.put("other", bytes(10_000))
        revision = client.put("a-neighbor", b"")
        client.delete("other")
    if deployment.url.startswith("etcd"):
        ask(deployment.cluster, "/v3/kv/compaction", {"revision": revision})


@pytest.fixture(autouse=True)
def _hasty_sweeps(monkeypatch):
    monkeypatch.setattr(watches, "SWEEP_SECONDS", 0.02)


@pytest.mark.parametrize("service", SERVICES)
def test_open_watch_outlasts_other_writes_and_a_long_rest(deployments, monkeypatch, service):
    monkeypatch.setattr(watches, "IDLE_SECONDS", 0.0)
    deployment = deployments.new(service, "plain")
    with connect(deployment.url) as client, client.watch("a/", prefix=True) as watch:
        for key in ("a/first", "a/second"):
            revision = client.put(key, b"")
            until(lambda: [mirror for mirror in mirrors_of(client) if mirror.revision >= revision])  # noqa: B023
            with client.watch("closed") as closed:
                closed.next(0)
                until(lambda: len(mirrors_of(client)) == 2)
            until(lambda: len(mirrors_of(client)) == 1)
            flood(deployment, client)
            assert watch.next(PATIENCE).revision == revision


@pytest.mark.parametrize("service", SERVICES)
def test_open_watch_outlasts_its_session(deployments, service):
    deployment = deployments.new(service, "plain")
    with connect(deployment.url) as client, connect(deployment.url) as writer, client.watch("a", prefix=True) as watch:
        first = writer.put("a1", b"")
        until(lambda: [mirror for mirror in mirrors_of(client) if mirror.revision >= first])
        client._core.backend._sessions.reader().lose("the test has ended it")
        until(lambda: not mirrors_of(client))
        second = writer.put("a2", b"")
        writer.put("neighbor", b"")
        assert [watch.next(PATIENCE).revision for _ in range(2)] == [first, second]


@pytest.mark.parametrize("service", [ETCD, POSTGRES])
def test_watch_resumes_from_before_another_watch_of_its_keys(deployments, service):
    with connect(deployments.new(service, "plain").url) as client:
        revisions = [client.put(f"a/{number}", b"") for number in range(3)]
        with client.watch("a/", prefix=True) as recent:
            revisions.append(client.put("a/3", b""))
            assert recent.next(PATIENCE).revision == revisions[-1]
            for known in (1, 0):
                with client.watch("a/", prefix=True, revision=revisions[known]) as resumed:
                    assert [resumed.next(PATIENCE).revision for _ in revisions[known + 1 :]] == revisions[known + 1 :]


@pytest.mark.parametrize(
    "dropped", ["nothing", "a put", "an overwritten put", "a key that came and went", "tombstones"]
)
def test_watch_behind_the_history_of_postgres_ends_only_for_its_own_keys(deployments, monkeypatch, dropped):
    monkeypatch.setattr("quorate.backends.postgres.schema.TOMBSTONES", 0 if dropped == "tombstones" else 100)
    deployment, read_changes, gate = deployments.new(POSTGRES, "plain"), Watcher._read_changes, ["open"]

    async def read_changes_unless_stalled(self):
        while gate[0] != "open":
            gate[0] = "stalled"
            await asyncio.sleep(0.01)
        return await read_changes(self)

    monkeypatch.setattr(Watcher, "_read_changes", read_changes_unless_stalled)
    with connect(deployment.url) as client, client.watch("a/", prefix=True) as watch:
        client.put("a/old", b"")
        assert watch.next(PATIENCE).key == b"a/old"
        gate[0] = "closed"
        client.put("other", b"")
        until(lambda: gate == ["stalled"])
        if dropped != "nothing":
            client.put("a/new", bytes(1000))
        if dropped in ("a key that came and went", "tombstones"):
            client.delete("a/new")
        flood(deployment, client)
        client.put("a/new" if dropped == "an overwritten put" else "a/last", b"")
        client.delete("a/old")
        gate[0] = "open"
        if dropped == "nothing":
            assert [watch.next(PATIENCE).kind for _ in range(2)] == [EventKind.PUT, EventKind.DELETE]
        else:
            with pytest.raises(Compacted):
                watch.next(PATIENCE)
    if dropped == "tombstones":
        query = f"SELECT count(*) FROM {shrink_history(deployment)}.quorate_kv_history WHERE key = %s"
        assert deployment.cluster.sql(query % f"'{deployment.prefix}/a/new'") == "0"


def test_deleted_value_leaves_postgres_with_its_history(deployments):
    deployment = deployments.new(POSTGRES, "plain")
    with connect(deployment.url) as client:
        client.put("password", b"secret")
        client.delete("password")
        flood(deployment, client)
    query = f"SELECT count(*) FROM {shrink_history(deployment)}.quorate_kv_history WHERE 'secret' IN (value, old_value)"
    assert deployment.cluster.sql(query) == "0"


def test_quiet_watch_of_etcd_resumes_after_a_compaction(deployments, monkeypatch):
    monkeypatch.setattr("quorate.backends.etcd.watch.PROGRESS_SECONDS", (0.01, 0.01))
    monkeypatch.setattr("quorate.backends.etcd.leases.RENEW_SHARE", 0.01)
    deployment = deployments.new(ETCD, "plain")
    with connect(deployment.url) as client, client.watch("a/", prefix=True) as watch:
        client.put("a/first", b"")
        assert watch.next(PATIENCE).key == b"a/first"
        flood(deployment, client)
        revision = client.put("other", b"")
        until(lambda: mirrors_of(client)[0].revision >= revision)
        channel = client._core.backend.service._channel
        (connection := channel.connection).fail("the test has ended it")
        until(lambda: channel.connection not in (None, connection))
        client.put("a/second", b"")
        assert watch.next(PATIENCE).key == b"a/second"


def test_restore_of_zookeeper_ends_watches_and_reloads_settings(tmp_path, monkeypatch):
    monkeypatch.setattr("quorate.backends.sessions.TTL_SECONDS", 4.0)
    with cluster_of("zookeeper-3.8") as cluster, connect(cluster.url) as client:
        (member,) = cluster.members
        client.put("config/rate", b"1")
        shutil.copytree(member.folder / "data", tmp_path / "backup")
        with client.watch("config/", prefix=True) as watch, client.mapping("config/") as settings:
            for _ in range(50):
                client.put("other", b"")
            client.put("config/rate", b"2")
            assert watch.next(PATIENCE).value == b"2"
            until(lambda: settings.value == {"rate": 2}, PATIENCE)
            member.kill()
            shutil.rmtree(member.folder / "data")
            shutil.copytree(tmp_path / "backup", member.folder / "data")
            cluster.start()
            with pytest.raises(Compacted):
                watch.next(PATIENCE)
            until(lambda: settings.value == {"rate": 1}, PATIENCE)
            client.put("config/rate", b"3")
            until(lambda: settings.value == {"rate": 3}, PATIENCE)


def watches_in_service(client, service):
    """Return how many watches the client keeps open in its service."""
    backend = client._core.backend
    if service == POSTGRES:
        return len(backend.service._watcher._watches)
    if service == ETCD:
        return len(backend.service._watches.stream._ids)
    session = backend._sessions.reader()._session
    return len(session.watches if service == CONSUL else session._connection.client._data_watchers)


@pytest.mark.parametrize("service", SERVICES)
def test_waits_that_are_given_up_leave_few_watches_in_the_service(deployments, monkeypatch, service):
    monkeypatch.setattr(watches, "IDLE_MIRRORS_MAX", 2)

    async def wait_for_change(client, key):
        async with client.watch(key) as watch:
            await watch.next(PATIENCE)

    async def main():
        async with aio.connect(deployments.new(service, "plain").url, timeout=PATIENCE) as client:
            await client.put("ready", b"")
            waits = [asyncio.create_task(wait_for_change(client, f"key{number}")) for number in range(20)]
            await asyncio.to_thread(until, lambda: sum(mirror.is_awaited for mirror in mirrors_of(client)) == 20)
            await asyncio.to_thread(until, lambda: watches_in_service(client, service) == 20)
            for wait in waits:
                wait.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await wait
            assert not any(mirror.is_awaited for mirror in mirrors_of(client))
            await asyncio.to_thread(until, lambda: watches_in_service(client, service) == 2, 30)

    asyncio.run(main())
