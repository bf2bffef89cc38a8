"""No session grows so large that its end harms ZooKeeper or etcd."""

import asyncio
import contextlib
import itertools
from urllib.parse import urlsplit

import pytest

import quorate
import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.support.large_apps import declare_workflows, is_settled, large_app
from backends.servers import ETCD
from backends.setups import PATIENCE, cluster_of, kazoo_of
from quorate import op
from quorate.app.admin.connection import open_admin
from quorate.app.admin.removal import open_removal
from quorate.app.admin.stopped import StoppedApp
from quorate.app.placement import membership
from quorate.backends.reply import Reply
from quorate.backends.zookeeper.companions import Companions
from quorate.backends.zookeeper.connection import SessionConnection
from quorate.backends.zookeeper.limits import session_bound
from quorate.backends.zookeeper.writer import Writer
from quorate.errors import ConfigError, ConnectionLost, LimitExceeded, Rejected, RequestTimeout

ZOOKEEPER = "zookeeper-3.8"
BUFFER_BYTES = 8192
SPREAD_BYTES = 12_000
SMALL = {ZOOKEEPER: f"jute_maxbuffer={BUFFER_BYTES}", ETCD: "session_keys=30"}
FULL = "the session is full.*several sessions or clients"
_prefixes = itertools.count()


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


def new_url(cluster, option=""):
    return f"{cluster.url}/bounds-{next(_prefixes):03}?timeout={PATIENCE}&{option}".rstrip("&")


def fill(own, length=60):
    """Call ``own`` with new names until it is refused. Return its results by name."""
    owned = {}
    names = (f"{number:03}{'é' * length}" for number in range(400))
    with pytest.raises(LimitExceeded, match=FULL):
        owned.update((name, own(name)) for name in names)
    return owned


def acquired(permit):
    assert permit.acquire(PATIENCE)
    return permit


def take_over(client, session, name):
    client.put(name, b"")
    client.put(name, b"", session=session)


def put_concurrently(client, session, name):
    client.put_many({f"{name}{number}": b"" for number in range(7)}, session=session)


def take_item(client, session, name):
    client.queue(name).put(b"")
    return client.queue(name).get(PATIENCE)


WAYS_TO_OWN = {
    "put": lambda client, session, name: client.put(name, b"", session=session),
    "put_many": put_concurrently,
    "existing key": take_over,
    "compare_and_set": lambda client, session, name: client.compare_and_set(name, b"", 0, session=session),
    "namespace": lambda client, session, name: client.namespace(f"{name}/").put("k", b"", session=session),
    "transaction": lambda client, session, name: (
        client.transaction().then(op.put(name, b"", owned=True)).commit(session=session)
    ),
    "lock": lambda client, session, name: acquired(client.lock(name)),
    "semaphore": lambda client, session, name: client.semaphore(name, 2).acquire(),
    "group": lambda client, session, name: client.group(name).join("member"),
    "queue": take_item,
}


def closing_sizes(cluster, prefix):
    """Return the bytes of paths of each session below a prefix, as the server has them."""
    sizes, paths = {}, [prefix]
    with kazoo_of(cluster) as kazoo:
        for path in paths:
            names, stat = kazoo.get_children(path, include_data=True)
            paths += [f"{path}/{name}" for name in names if name != "generations"]
            if stat.ephemeralOwner:
                sizes[stat.ephemeralOwner] = sizes.get(stat.ephemeralOwner, 0) + 4 + len(path.encode())
    return sizes.values()


@pytest.mark.parametrize("way", WAYS_TO_OWN)
@pytest.mark.parametrize("service", SMALL)
def test_every_way_to_own_a_key_is_refused_at_the_bound(shared_cluster, service, way):
    cluster, prefix = shared_cluster(service), f"/ways-{next(_prefixes)}-{'p' * 300}"
    with connect(f"{cluster.url}{prefix}?{SMALL[service]}") as client, client.session(30) as session:
        owned = fill(lambda name: WAYS_TO_OWN[way](client, session, name))
        assert owned
        assert all(getattr(result, "held", True) for result in owned.values())
        if service == ZOOKEEPER:
            assert 2 * BUFFER_BYTES - 1500 < max(closing_sizes(cluster, prefix)) < 2 * BUFFER_BYTES
        assert client.put("unowned", b"")
        assert session.alive


@pytest.mark.parametrize("service", SMALL)
def test_full_session_changes_its_keys_and_reuses_the_room_that_others_free(shared_cluster, service):
    url = new_url(shared_cluster(service), SMALL[service])
    with connect(url) as client, connect(url) as other, client.session(30) as session:
        names = list(fill(lambda name: client.put(name, b"", session=session)))
        for name in names[:10]:
            client.put(name, b"changed", session=session)
            other.delete(name)
            client.put(f"new{name[3:-1]}{name[:3]}", b"", session=session)
        with pytest.raises(LimitExceeded, match=FULL):
            client.put(names[0], b"", session=session)
        assert client.count() == len(names)


def test_writes_with_lost_answers_count(shared_cluster, monkeypatch):
    cluster, send = shared_cluster(ZOOKEEPER), SessionConnection.send

    def lose_answer(connection, request, **options):
        sent, lost = send(connection, request, **options), Reply()
        if b"lose this" not in request.serialize():
            return sent
        sent.then(
            lambda _: lost.fail(ConnectionLost("lost")) if isinstance(sent.wait()[0], str) else lost.set(sent.wait())
        )
        return lost

    monkeypatch.setattr(SessionConnection, "send", lose_answer)
    with connect(f"{cluster.url}/lost-answers?{SMALL[ZOOKEEPER]}") as client, client.session(30) as session:
        fill(lambda name: client.put(name, b"lose this", session=session), 200)
        assert BUFFER_BYTES < max(closing_sizes(cluster, "/lost-answers")) < 2 * BUFFER_BYTES


def test_refusals_cause_few_listings(shared_cluster, monkeypatch):
    listings, list_owned = [], Writer._list_owned
    monkeypatch.setattr(Writer, "_list_owned", lambda writer: listings.append(writer) or list_owned(writer))
    monkeypatch.setattr("quorate.backends.ownership.FUTILE_SECONDS", 3600)
    with connect(new_url(shared_cluster(ZOOKEEPER), SMALL[ZOOKEEPER])) as client, client.session(30) as session:
        for _ in range(10):
            fill(lambda name: client.put(name, b"", session=session), 600)
    assert len(listings) == 5


@pytest.mark.parametrize(
    ("name", "members"),
    [
        (ZOOKEEPER, 1),
        pytest.param(ZOOKEEPER, 3, marks=pytest.mark.slow),
        pytest.param("zookeeper-3.9", 3, marks=pytest.mark.slow),
    ],
)
def test_zookeeper_serves_and_restarts_after_the_end_of_the_largest_session(name, members):
    with cluster_of(name, members) as cluster:
        with connect(f"{cluster.url}/p") as client:
            with client.session(60) as session:
                for length in (2000, 100, 0):
                    fill(lambda name: client.put(name, b"", session=session), length)
                assert max(closing_sizes(cluster, "/p")) > 2_097_000
            assert client.count() == 0
            client.put("after", b"")
        for member in cluster.members:
            member.kill()
        cluster.start()
        with connect(f"{cluster.url}/p") as client:
            assert [row.key for row in client.range()] == [b"after"]


@in_event_loop
async def test_app_that_is_too_large_is_refused_before_it_declares_anything(shared_cluster):
    url, app = new_url(shared_cluster(ZOOKEEPER)), q.App("large")
    declare_workflows(app, range(10**21, 10**21 + 20), slots=4096)
    with pytest.raises(ConfigError, match=r"too many slots.*fewer slots.*jute_maxbuffer="):
        await app.run(url).__aenter__()
    async with app.connect(url) as caller:
        assert await caller.client.count(prefix="live/") == 0


@pytest.fixture
def spread_url(shared_cluster, monkeypatch):
    """A URL with which the claims of `large_app(4, slots=64)` need several sessions."""
    monkeypatch.setattr("quorate.app.placement.plan.CLAIMS_MAX", 16)
    for module in ("service", "writer"):  # a buffer of that size would be too small for the transactions
        monkeypatch.setattr(
            f"quorate.backends.zookeeper.{module}.session_bound", lambda _: session_bound(SPREAD_BYTES // 2)
        )
    return new_url(shared_cluster(ZOOKEEPER))


def connections_of(worker):
    """Return the connection of a worker's session, followed by those of its companions."""
    session = worker.membership._session._client_session._session
    return [session._connection, *session.companions.connections]


def owning_sessions(worker):
    return {claim.session for claims in worker.watcher.table.claims.values() for claim in claims.values()}


@in_event_loop
async def test_claims_are_spread_over_sessions_that_stay_within_the_bound(shared_cluster, spread_url):
    app, flows = large_app(4, slots=64)
    async with app.run(spread_url, ttl=30) as first:
        await until(lambda: is_settled(first.watcher.table, 1))
        assert len(owning_sessions(first)) == 2
        async with app.run(spread_url, ttl=30):
            await until(lambda: is_settled(first.watcher.table, 2))
        await until(lambda: is_settled(first.watcher.table, 1))  # in the room that the other worker had freed
        assert await flows[3].execute(1) == 4
        assert max(closing_sizes(shared_cluster(ZOOKEEPER), urlsplit(spread_url).path)) < SPREAD_BYTES
    assert not closing_sizes(shared_cluster(ZOOKEEPER), f"{urlsplit(spread_url).path}/.quorate/app")


@pytest.mark.parametrize("lost", [0, 1], ids=["main", "companion"])
@in_event_loop
async def test_loss_of_any_session_of_a_worker_ends_all(spread_url, lost):
    app, flows = large_app(4, slots=64)
    async with app.run(spread_url, ttl=30) as worker:
        await until(lambda: is_settled(worker.watcher.table, 1))
        connections, former = connections_of(worker), owning_sessions(worker)
        await asyncio.to_thread(connections[lost].client.stop)
        await until(lambda: is_settled(worker.watcher.table, 1) and former.isdisjoint(owning_sessions(worker)))
        assert all(connection.is_over for connection in connections)
        assert await flows[3].execute(1) == 4


@in_event_loop
async def test_worker_stops_serving_at_the_deadline_of_a_companion(spread_url):
    async with large_app(4, slots=64)[0].run(spread_url, ttl=30) as worker:
        await until(lambda: is_settled(worker.watcher.table, 1))
        assert worker.host.is_alive()
        connections_of(worker)[-1].ttl = 0
        assert not worker.host.is_alive()


@in_event_loop
async def test_claims_of_a_companion_are_recognized_after_a_timeout(spread_url, monkeypatch):
    create_claims = membership.create_claims

    async def lose_answer(*arguments):
        if await create_claims(*arguments):
            raise RequestTimeout("lost")
        return 0

    monkeypatch.setattr(membership, "create_claims", lose_answer)
    async with large_app(4, slots=64)[0].run(spread_url, ttl=30) as worker:
        await until(lambda: len(worker.host.owned) >= 256)


@in_event_loop
async def test_app_is_not_stopped_while_a_claim_outlasts_its_worker(shared_cluster):
    async with quorate.aio.connect(new_url(shared_cluster(ZOOKEEPER))) as client:
        await client.put(".quorate/app/large/live/claims/flow_0/0", b"w1")
        with pytest.raises(Rejected, match=r"stop its workers first \(w1\)"):
            await StoppedApp.read(client, "large")


@pytest.mark.parametrize(("component", "job"), [("flow_1", None), (None, "report")])
@in_event_loop
async def test_nothing_is_removed_while_its_claim_outlasts_the_worker(shared_cluster, component, job):
    url = new_url(shared_cluster(ZOOKEEPER))
    async with large_app(2)[0].run(url, ttl=30):
        pass
    async with quorate.aio.connect(url) as client, open_admin(client, "large") as admin:
        await admin.client.put("live/claims/flow_10/0", b"w0")  # that of another component is no obstacle
        async with open_removal(admin, "", component, job) as removal:
            await admin.client.put(f"live/claims/{component or 'jobs'}/0", b"w1")
            with pytest.raises(Rejected, match="the worker w1 still owns slots"):
                await removal.run()


@in_event_loop
async def test_hand_over_survives_the_lost_answers_of_companions(spread_url, monkeypatch):
    commit, losses = Companions.commit, itertools.count()

    def lose_answer(*arguments):
        done = yield from commit(*arguments)
        if done.revision:
            raise ConnectionLost(f"answer {next(losses)} was lost")
        return done

    app, _ = large_app(4, slots=64)
    async with app.run(spread_url, ttl=30) as first:
        table = first.watcher.table
        await until(lambda: is_settled(table, 1))
        revision = table.revision
        monkeypatch.setattr(Companions, "commit", lose_answer)
        async with app.run(spread_url, ttl=30) as second:
            await until(lambda: is_settled(table, 2) and len(first.host.owned) == len(second.host.owned) == 128)
            assert all(revision < one.epoch == table.claim(*slot).epoch for slot, one in second.host.owned.items())
    assert next(losses)


@pytest.mark.slow
@pytest.mark.parametrize(("service", "option"), [(ZOOKEEPER, "jute_maxbuffer=40000"), (ETCD, "session_keys=1200")])
@in_event_loop
async def test_large_app_that_ran_before_needs_enough_workers(shared_cluster, service, option, caplog, monkeypatch):
    monkeypatch.setattr("quorate.app.placement.capacity.COMPANIONS_MAX", 1)
    unbounded = new_url(shared_cluster(service))
    url, (app, flows) = f"{unbounded}&{option}", large_app(2, slots=700)
    async with app.run(unbounded, ttl=30):
        pass
    with pytest.raises(ConfigError, match=r"too many slots.*start several workers"):
        await app.run(url, ttl=4).__aenter__()
    async with contextlib.AsyncExitStack() as staying, contextlib.AsyncExitStack() as leaving:
        last, _ = await asyncio.gather(
            *(stack.enter_async_context(app.run(url, ttl=30)) for stack in (staying, leaving))
        )
        await until(lambda: is_settled(last.watcher.table, 2))
        assert await flows[1].execute(1) == 2
        assert "no owner if too few workers remain" in caplog.text
        await leaving.aclose()
        await until(lambda: "cannot take more, because the session is full" in caplog.text)
        assert 700 <= len(last.host.owned) < 1400
        assert last.is_ready


@pytest.mark.parametrize("value", ["4M", "-1", "1.5"])
@pytest.mark.parametrize(
    ("scheme", "option"), [("zookeeper", "jute_maxbuffer"), ("etcd", "session_keys"), ("consul", "watch_connections")]
)
def test_invalid_bound_is_refused(scheme, option, value):
    with pytest.raises(ConfigError, match=f"for {option}; expected a whole number"):
        quorate.connect(f"{scheme}://127.0.0.1:1?{option}={value}")
