"""A former leader of etcd may revoke every lease that it knew. So after an election, sessions move to new leases."""

from __future__ import annotations

import contextlib
import secrets
import subprocess
import time

import pytest

import quorate
from backends.servers import ETCD
from backends.setups import PATIENCE, SETTINGS, ask, cluster_of, encoded
from backends.test_lost_answers import LOST, replace_next_commit
from backends.torture import Servers
from earlier import release
from polling import until
from quorate import op
from quorate.backends.etcd.leases import Lease
from quorate.backends.etcd.wire import MemberConnection
from quorate.backends.reply import Reply
from quorate.errors import LockLost, Rejected
from quorate.store.views import EventKind
from quorate.testing.torture.proxy import Network
from recipes.waiting import ThreadCall

LEASE = 60.0
"""No lease ends by itself in these tests. Renewals are frequent nevertheless."""


@pytest.fixture(autouse=True)
def _frequent_renewals(monkeypatch):
    monkeypatch.setattr("quorate.backends.etcd.leases.RENEW_SHARE", 0.002)
    monkeypatch.setattr("quorate.backends.sessions.TTL_SECONDS", LEASE)


@pytest.fixture(scope="module")
def servers():
    cluster_of(ETCD).close()
    settings = SETTINGS[ETCD] | {"election-timeout": 3000}  # etcd gives up a transfer after that time
    with Network(1) as network, (running := Servers(ETCD, 3, network, settings)).cluster:
        yield running


@pytest.fixture
def cluster(servers):
    return servers.cluster


@pytest.fixture
def prefix():
    return secrets.token_hex(4)


@pytest.fixture
def connect(cluster, prefix):
    with contextlib.ExitStack() as stack:
        yield lambda url=cluster.url: stack.enter_context(quorate.connect(f"{url}/{prefix}/", timeout=PATIENCE))


def ask_leader(cluster, path, body):
    return ask(cluster, path, body, member=cluster.leader())


def leases_of(cluster):
    return {int(lease["ID"]) for lease in ask_leader(cluster, "/v3/lease/leases", {}).get("leases", [])}


def elect(cluster):
    """Let another member lead. Return the leases that the former leader knew."""
    known, leader = leases_of(cluster), cluster.leader()
    successor = next(member for member in cluster.members if member is not leader)
    number = ask(cluster, "/v3/maintenance/status", {}, member=successor)["header"]["member_id"]
    ask_leader(cluster, "/v3/maintenance/transfer-leadership", {"targetID": number})
    until(lambda: cluster.leader() is not leader)
    return known


def revoke(cluster, leases):
    """Do what a woken leader does."""
    for lease in leases:
        with contextlib.suppress(OSError):  # it has ended
            ask_leader(cluster, "/v3/lease/revoke", {"ID": lease})


def wait_for_renewal(*holders):
    """Wait until each lock or session relies on a renewal from after now."""
    now = time.monotonic()
    for holder in holders:
        until(lambda: holder.remaining + time.monotonic() > now + 0.9 * LEASE + 0.01)  # noqa: B023


def survive_election(cluster, *holders):
    known = elect(cluster)
    wait_for_renewal(*holders)
    revoke(cluster, known)


def acquired(client, name="lock"):
    lock = client.lock(name, lease=LEASE)
    assert lock.acquire()
    return lock


def before_each(monkeypatch, is_wanted, intercept):
    """Pass some requests to ``intercept``, with a function that sends them."""
    real = MemberConnection.ask

    def ask(self, method, request):
        def send():
            if not self.why:
                return real(self, method, request)
            # The client has left this connection, as it may during an election. The request still reaches the member.
            host, _, port = self.address.rpartition(":")
            spare = MemberConnection(host, int(port), None, lambda: None)
            reply = real(spare, method, request)
            reply.then(lambda _: spare.close())
            return reply

        return intercept(send) if is_wanted(method, request) else real(self, method, request)

    monkeypatch.setattr(MemberConnection, "ask", ask)


def moves_sentinel(method, request):
    return method == "KV/Txn" and request.success[0].request_put.ignore_value


def moves_keys(method, request):
    return method == "KV/Txn" and request.success[0].HasField("request_txn")


def test_revocations_of_a_former_leader_give_no_lock_two_holders(servers, cluster, connect):
    locks = [acquired(connect(servers.url), f"lock{number}") for number in range(3)]
    rival = connect()
    known = elect(cluster)
    wait_for_renewal(*locks)
    servers.network.set([pair for member in cluster.members for pair in servers.pairs(member)], cut=True)
    try:
        revoke(cluster, known)
        taken = [rival.lock(f"lock{number}", lease=LEASE).acquire(timeout=0) for number in range(3)]
        assert [lock.held for lock in locks] == [True] * 3
        assert taken == [False] * 3
    finally:
        servers.network.mend()


@pytest.mark.parametrize("through_proxy", [False, True])
def test_tokens_places_and_sessions_stay(cluster, connect, through_proxy):
    url = f"etcd://{cluster.add_front().address}" if through_proxy else cluster.url
    client, others = connect(url), [connect(url), connect(url)]
    lock = acquired(client)
    waiters = []
    for other in others:
        waiters.append(ThreadCall(lambda other=other: acquired(other)))
        until(lambda: len(lock.waiters()) == len(waiters))
    claims, markers = lock.holders() + lock.waiters(), [acquired(one, f"m{id(one)}") for one in others]
    with client.session(LEASE) as session:
        client.put("owned", b"value", session=session)
        before = client.get("owned")
        for _ in range(2):
            survive_election(cluster, lock, session, *markers)
        after = others[0].get("owned")
        assert (after.value, after.create_revision, after.session) == (b"value", before.create_revision, session.id)
        assert after.mod_revision > before.mod_revision
        assert client.transaction().when(op.session("owned") == session.id).then(op.put("a", b"")).commit()
        client.put("later", b"", session=session, if_fence=("lock", lock.token))
        assert client.get("later").session == session.id
    assert [row.key for row in client.range()] == [b"a"]
    assert lock.holders() + lock.waiters() == claims
    for waiter in waiters:
        assert waiter.waits
        token = lock.token
        lock.release()
        lock = waiter.result()
        assert lock.token > token
    lock.release()


def test_watches_and_recipes_notice_nothing(cluster, connect):
    client, observer = connect(), connect()
    lock, queue, group = acquired(client), client.queue("queue", lease=LEASE), observer.group("group")
    queue.put(b"item")
    item = queue.get()
    with (
        client.session(LEASE) as session,
        client.group("group").join("member", b"data", lease=LEASE) as membership,
        observer.ring("group") as ring,
    ):
        client.put("key", b"value", session=session)
        with observer.watch("key") as watch, group.watch() as changes:
            joined, epoch = changes.next(PATIENCE), ring.epoch
            survive_election(cluster, lock, session)

            client.put("key", b"value", session=session)
            assert watch.next(PATIENCE).revision == client.get("key").mod_revision
            session.close()
            event = watch.next(PATIENCE)
            assert (event.kind, event.session) == (EventKind.DELETE, session.id)

            assert ring.epoch == epoch
            membership.update(b"new")
            member = changes.next(PATIENCE).member
            assert (member.data, member.joined, member.session) == (b"new", joined.member.joined, joined.member.session)
    assert queue.get(timeout=0) is None
    item.ack()
    lock.release()


def test_nothing_is_left_behind(cluster, connect, prefix):
    before, client = leases_of(cluster), connect()
    lock = acquired(client)
    elect(cluster)
    wait_for_renewal(lock)
    until(lambda: len(leases_of(cluster) - before) == 1)
    client.close()
    assert leases_of(cluster) <= before
    assert "kvs" not in ask(cluster, "/v3/kv/range", {"key": encoded(f"{prefix}/"), "range_end": encoded(f"{prefix}0")})


@pytest.mark.parametrize("is_wanted", [moves_sentinel, moves_keys])
def test_session_ends_if_its_lease_is_revoked_during_the_move(cluster, connect, monkeypatch, is_wanted):
    lock, held_back, revoked = acquired(connect()), [], Reply()

    def wait_for_revocation(send):
        held_back.append(reply := Reply())
        revoked.then(
            lambda _: send().then(lambda sent: reply.fail(sent.error) if sent.error else reply.set(sent.wait()))
        )
        return reply

    before_each(monkeypatch, is_wanted, wait_for_revocation)
    known = elect(cluster)
    until(lambda: held_back)
    deadline = time.monotonic() + lock.remaining
    revoke(cluster, known)
    revoked.set(None)
    until(lambda: not lock.held, LEASE / 2)
    assert time.monotonic() < deadline
    with pytest.raises(LockLost):
        lock.release()


@pytest.mark.parametrize("is_wanted", [moves_sentinel, moves_keys, lambda method, _: method == "Lease/LeaseGrant"])
@pytest.mark.parametrize("arrives", ["without an answer", "after the next election"])
def test_move_survives_a_lost_request_and_another_election(cluster, connect, monkeypatch, is_wanted, arrives):
    lock, lost = acquired(connect()), []

    def lose_first(send):
        if lost:
            return send()
        lost.append((send, reply := Reply()))
        return reply

    before_each(monkeypatch, is_wanted, lose_first)
    known = elect(cluster)
    ((send, reply),) = until(lambda: lost)
    if arrives == "without an answer":
        send().wait(PATIENCE)
    known |= elect(cluster)
    reply.fail(LOST)
    wait_for_renewal(lock)
    with contextlib.suppress(quorate.QuorateError):
        send().wait(PATIENCE)
    revoke(cluster, known)
    assert [holder.token for holder in lock.holders()] == [lock.token]
    lock.release()


@pytest.mark.parametrize("arrives", ["before the move", "after the move"])
def test_write_with_a_lost_answer_is_applied_once(cluster, connect, arrives):
    client, lost = connect(), []
    lock = acquired(client)
    real = replace_next_commit(client, lambda *arguments: lost.append((arguments, reply := Reply())) or reply)
    write = ThreadCall(lambda: client.transaction().then(op.increment("count"), op.put("key", b"")).commit())
    ((arguments, reply),) = until(lambda: lost)
    if arrives == "before the move":
        real(*arguments).wait(PATIENCE)
    survive_election(cluster, lock)
    reply.fail(LOST)
    assert write.result().revision == client.get("key").create_revision
    assert not real(*arguments).wait(PATIENCE).revision
    assert client.get("count").value == b"1"
    lock.release()


def test_write_in_flight_cannot_add_a_key_to_the_former_lease(cluster, connect, monkeypatch):
    client, late = connect(), []
    lock = acquired(client)

    def hold_first(send):
        return send() if late else late.append((send, reply := Reply())) or reply

    before_each(monkeypatch, lambda _, request: b"/second/" in request.SerializeToString(), hold_first)
    second = ThreadCall(lambda: acquired(client, "second"))
    ((send, reply),) = until(lambda: late)
    monkeypatch.setattr("quorate.backends.etcd.leases.LeaseRenewer.revoke", lambda *_: None)
    known = elect(cluster)
    wait_for_renewal(lock)
    reply.set(send().wait(PATIENCE))
    token = second.result().token
    revoke(cluster, known)
    monkeypatch.undo()
    assert [holder.token for holder in client.lock("second").holders()] == [token]


@pytest.mark.parametrize("count", [1000, pytest.param(99_000, marks=pytest.mark.slow)])
def test_large_session_moves_while_its_keys_change(cluster, connect, count):
    client, other = connect(), connect()
    with client.session(LEASE) as session, other.session(LEASE) as taker:
        fill(client, session, [f"key/{number}" for number in range(count)])
        known = elect(cluster)
        for number in range(50):
            other.delete(f"key/{number}")
            other.put(f"key/{count - 1 - number}", b"taken", session=taker)
            client.put(f"key/new{number}", b"", session=session)
        wait_for_renewal(session, taker)
        revoke(cluster, known)
        owners = [row.session for row in client.range(prefix="key/")]
        assert (owners.count(session.id), owners.count(taker.id), len(owners)) == (count - 50, 50, count)


def puts_of(request):
    for operation in request.success:
        if operation.HasField("request_txn"):
            yield from puts_of(operation.request_txn)
        elif operation.HasField("request_put"):
            yield operation.request_put


def fill(client, session, keys):
    for start in range(0, len(keys), 100):
        client.transaction().then(*(op.put(key, b"", owned=True) for key in keys[start : start + 100])).commit(
            session=session
        )


@pytest.mark.parametrize(("count", "key_bytes", "transactions"), [(5000, 60, 1), (1000, 1000, 2)])
def test_move_costs_etcd_few_checks_of_rights(cluster, connect, monkeypatch, count, key_bytes, transactions):
    """Since 3.5.30, etcd checks all keys of a put's lease, as they are before the transaction."""
    client, real, checks = connect(), MemberConnection.ask, {}

    def count_checks(self, method, request):
        if moves_keys(method, request):
            puts = list(puts_of(request))
            body = {"ID": puts[0].lease, "keys": True}
            checks[puts[0].key] = len(puts) * len(ask_leader(cluster, "/v3/lease/timetolive", body)["keys"])
        return real(self, method, request)

    with client.session(LEASE) as session:
        fill(client, session, [f"{number:0{key_bytes}}" for number in range(count)])
        monkeypatch.setattr(MemberConnection, "ask", count_checks)
        survive_election(cluster, session)
        assert [row.session for row in client.range(prefix="0")] == [session.id] * count
    assert len(checks) == transactions
    assert min(checks.values()) <= count
    assert transactions > 1 or sum(checks.values()) == count


def test_move_adapts_to_a_lower_limit_of_the_servers(cluster, connect, monkeypatch):
    monkeypatch.setattr("quorate.backends.etcd.moves.BATCH_BYTES", 5_000_000)
    client = connect()
    with client.session(LEASE) as session:
        fill(client, session, [f"{number:01000}" for number in range(1700)])
        survive_election(cluster, session)
        assert [row.session for row in client.range(prefix="0")] == [session.id] * 1700


def test_user_with_rights_to_a_prefix_can_move_its_keys(deployments, monkeypatch):
    with quorate.connect(deployments.new(ETCD, "prefix-user").url, timeout=PATIENCE) as client:
        lock, real = acquired(client), Lease._read_term

        def next_term(self, connection):  # other tests share this server, so it must not restart
            return (yield from real(self, connection)) + 1

        monkeypatch.setattr(Lease, "_read_term", next_term)
        until(lambda: client._core.backend.pooled(LEASE)._session._lease.leases[0] != lock.holders()[0].session)
        lock.release()


def test_session_on_a_full_etcd_keeps_its_deadline_until_there_is_room(caplog):
    with (
        cluster_of(ETCD, settings=SETTINGS[ETCD]) as cluster,
        quorate.connect(cluster.url, timeout=PATIENCE) as client,
    ):
        kept, released = acquired(client, "kept"), acquired(client, "released")
        member = ask(cluster, "/v3/maintenance/status", {})["header"]["member_id"]
        alarm = {"memberID": member, "alarm": "NOSPACE"}
        ask(cluster, "/v3/maintenance/alarm", {"action": "ACTIVATE", **alarm})
        cluster.members[0].process.terminate()  # a restart begins a new term
        cluster.members[0].process.wait()
        stopped_at = time.monotonic()
        cluster.start()
        until(lambda: "disarm its alarm" in caplog.text)
        released.release()
        with pytest.raises(Rejected, match="space exceeded"):
            client.put("key", b"")
        assert time.monotonic() + kept.remaining <= stopped_at + 0.9 * LEASE
        ask(cluster, "/v3/maintenance/alarm", {"action": "DEACTIVATE", **alarm})
        wait_for_renewal(kept)
        assert [holder.token for holder in kept.holders()] == [kept.token]
        assert not released.holders()


OLD_WAITER = """
import sys, quorate
with quorate.connect(sys.argv[1], timeout=60) as client:
    client.put("state", b"fenced", if_fence=("lock", int(sys.argv[2])))
    print(*(f"{holder.session} {holder.label}" for holder in client.lock("lock").holders()), flush=True)
    with client.lock("lock", lease=60, timeout=60) as lock:
        print(lock.token)
"""


@pytest.mark.slow
@pytest.mark.parametrize("old_python", [release("e1bbf8d9")])
def test_earlier_release_waits_for_a_lock_that_moves(cluster, connect, old_python, prefix):
    lock = acquired(connect())
    survive_election(cluster, lock)
    (holder,), token = lock.holders(), lock.token
    command = [old_python, "-c", OLD_WAITER, f"{cluster.url}/{prefix}/", str(token)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as old:
        try:
            assert old.stdout.readline() == f"{holder.session} {holder.label}\n"
            waiters = until(lock.waiters)
            elect(cluster)
            wait_for_renewal(lock)
            assert lock.waiters() == waiters
            lock.release()
            assert int(old.stdout.readline()) > token
        finally:
            old.kill()
