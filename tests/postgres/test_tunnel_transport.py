"""The transport's own tests over the tunnel, and the faults, bounds and rights of the tunnel itself."""

import asyncio
import contextlib
import functools
import os
import signal
import time

import asyncpg
import msgspec
import pytest

from app.support.fault_rig import PATIENCE, until
from app.transport import test_connection_bounds as bounds
from app.transport.test_connection_bounds import (
    MIB,
    both_ways,
    echo,
    is_echoed,
    patient,
    port,
    test_caller_above_the_limit_is_refused_before_it_sends_a_call,
    test_incomplete_messages_of_one_connection_are_bounded,
    test_long_answers_of_many_workers_arrive_through_a_small_budget,
    test_long_messages_of_many_callers_arrive_through_a_small_budget,
    test_stranger_may_send_only_a_greeting,
    test_unsent_bytes_of_all_connections_are_bounded,
    with_port,
)
from postgres.haproxy import haproxy
from postgres.setups import connect, role_of
from quorate import ConnectionLost, Moved, Unreachable
from quorate._process.system import lease_clock
from quorate.app.common import forks
from quorate.app.core._core import Deadlines
from quorate.app.core.records.processes import WorkerProcess
from quorate.app.core.records.routes import NO_ADDRESS, join_route, split_route
from quorate.app.core.records.wire import Call, Reply
from quorate.app.stores.postgres import schema as store_schema
from quorate.app.transport import peers, routes
from quorate.app.transport.machines import describe_machine
from quorate.app.transport.stamps import Stamper
from quorate.app.tunnel import line, service, signs, stream, table, tunnel
from quorate.app.tunnel.keepalives import receives_keepalives
from quorate.backends.postgres.schema import create_statement
from quorate.limits import VALUE_BYTES_MAX
from quorate.postgres.database import Database
from quorate.postgres.pool import PooledConnection
from quorate.postgres.url import parse_url
from quorate.testing.processes import reserve_port

__all__ = [
    "patient",
    "port",
    "test_caller_above_the_limit_is_refused_before_it_sends_a_call",
    "test_incomplete_messages_of_one_connection_are_bounded",
    "test_long_answers_of_many_workers_arrive_through_a_small_budget",
    "test_long_messages_of_many_callers_arrive_through_a_small_budget",
    "test_stranger_may_send_only_a_greeting",
    "test_unsent_bytes_of_all_connections_are_bounded",
]


class TunnelPort(bounds.Port):
    """A worker without a port. Each of its callers has a tunnel of its own, as another process would."""

    url = ""

    def new_tunnel(self, url=None):
        new = tunnel.Tunnel(parse_url(url or self.url))
        self.stack.push_async_callback(new.close)
        return new

    async def start(self):
        self.tunnel = self.new_tunnel()
        self.database = self.stack.enter_context(contextlib.closing(Database(self.tunnel.url)))
        self.service = service.TunnelService(self.tunnel, self.database.fetch)
        self.server._stamper = Stamper(None, self.tunnel.stamp_id)
        await self.service.start(self.server.adopt, has_port=False)
        self.stack.push_async_callback(self.server.stop)
        self.address = join_route(NO_ADDRESS, self.tunnel.id)

    def caller(self, url=None):
        deadlines = Deadlines(asyncio.get_running_loop())
        caller = peers.Peers("app", "caller", b"secret", deadlines, self.encryption, None, self.new_tunnel(url))
        self.stack.push_async_callback(caller.close)
        return caller

    async def open_streams(self, tls):
        connected = await self.new_tunnel().connect(self.tunnel.id)
        return await asyncio.open_connection(sock=connected, ssl=tls, server_hostname=tls and "tunnel")

    async def stored_bytes(self):
        query = "SELECT coalesce(sum(length(packets)), 0) FROM {schema}.quorate_tunnel WHERE receiver = $1"
        return (await self.database.fetch(query, self.tunnel.id))[0][0]

    def closed_route(self):
        """Return a route to this worker whose port refuses connections."""
        number = self.stack.enter_context(reserve_port()).getsockname()[1]
        return join_route(f"127.0.0.1:{number}", self.tunnel.id)

    def fork(self):
        if not (fork := os.fork()):
            time.sleep(3600)
            os._exit(0)
        self.stack.callback(os.waitpid, fork, 0)
        self.stack.callback(os.kill, fork, signal.SIGKILL)

    async def login(self, url):
        connection = await asyncpg.connect(url.partition("?")[0])
        self.stack.callback(connection.terminate)
        return connection

    async def watch_signs(self, id):
        seen, process = [], WorkerProcess(id, "worker", NO_ADDRESS, 5.0, 60.0)
        self.stack.callback(asyncio.ensure_future(self.service.signs.watch(process, seen.append)).cancel)
        await until(lambda: bool(seen))
        return seen


def with_tables(url):
    with connect(url) as client:
        client.get("key")
    return url


@pytest.fixture(scope="module")
def url(postgres):
    return with_tables(postgres.limited_url())


@pytest.fixture(autouse=True)
def tunneled(url, monkeypatch):
    monkeypatch.setattr(bounds, "Port", TunnelPort)
    monkeypatch.setattr(TunnelPort, "url", url)
    monkeypatch.setattr(peers, "TUNNEL_CONNECT_SECONDS", PATIENCE)
    monkeypatch.setattr(tunnel, "IDLE_SECONDS", 3600.0)  # polling would hide a missing notification
    monkeypatch.setattr(signs, "POLL_SECONDS", 0.02)


@pytest.fixture(params=["direct", "pgbouncer", "serializable"])
def each_database(request, tunneled, url, monkeypatch):
    if request.param == "pgbouncer":
        monkeypatch.setattr(TunnelPort, "url", request.getfixturevalue("pgbouncer").route(url))
    elif request.param == "serializable":
        monkeypatch.setattr(TunnelPort, "url", f"{url}&default_transaction_isolation=serializable")


async def kill(victim):
    """End a tunnel without a last packet."""
    await asyncio.sleep(0)  # a task that is canceled before its first step cleans nothing up
    victim._pump.cancel()
    await until(lambda: victim.is_open, False)


@both_ways
@with_port
async def test_largest_value_passes_beside_short_calls(port, is_encrypted, each_database):
    async def chat(peer):
        return all([await is_echoed(peer, os.urandom(size)) for size in range(30)])

    callers = [await port.connect() for _ in range(3)]
    assert all(await asyncio.gather(is_echoed(callers[0], os.urandom(VALUE_BYTES_MAX)), *map(chat, callers)))
    await until(port.stored_bytes, 0)


@with_port
async def test_casts_of_a_caller_that_leaves_arrive_in_order(port, monkeypatch):
    arrived, caller = [], port.caller()
    monkeypatch.setattr(tunnel, "CLOSE_SECONDS", PATIENCE)
    monkeypatch.setattr(bounds.Echo, "receive", lambda _, calls: arrived.extend(c.slot for c in calls if not c.id))
    peer = await caller.connect("worker", port.address)
    for number in range(200):
        peer.tell(Call(0, "cast", b"", number, 0, 0.0, bytes(10_000)))
    for step in caller.drain, caller.close, caller.tunnel.close:
        await step()
    await until(lambda: arrived, list(range(200)))
    await until(lambda: port.tunnel._streams, {})


@with_port
async def test_worker_that_stops_says_goodbye(port):
    peer = await port.connect()
    assert await is_echoed(peer, b"1")
    answer = echo(peer, b"2")
    await port.server.stop()
    assert isinstance(await answer, Moved)


@both_ways
@with_port
async def test_caller_that_stops_at_any_step_of_a_handshake_leaves_nothing(port, is_encrypted):
    shared, steps, has_ended = port.new_tunnel(), 0, False
    while not has_ended:
        caller = peers.Peers("app", "", b"secret", Deadlines(asyncio.get_running_loop()), port.encryption, None, shared)
        connecting = asyncio.ensure_future(caller.connect("worker", port.address))
        for _ in range(steps := steps + 1 + steps // 10):
            await asyncio.sleep(0)
        has_ended = connecting.done()
        await caller.close()
        await asyncio.gather(connecting, return_exceptions=True)
        await until(lambda: (shared._streams, port.tunnel._streams, port.server._connections), ({}, {}, {}))


# Faults and bounds


@with_port
async def test_stalled_reader_holds_up_no_other_stream_of_its_processes(port):
    loop, caller, stalled = asyncio.get_running_loop(), port.caller(), []
    peer = await caller.connect("worker", port.address)
    port.tunnel.accept = lambda connected, _: stalled.append(port.stack.enter_context(connected))
    sender, data = port.stack.enter_context(await caller.tunnel.connect(port.tunnel.id)), os.urandom(4 * MIB)
    sender.setblocking(False)
    sending = asyncio.ensure_future(loop.sock_sendall(sender, data))
    await until(lambda: bool(stalled) and any(not one._room for one in caller.tunnel._streams.values()))
    assert await is_echoed(peer, bytes(2 * MIB))
    assert not sending.done()
    assert sum(len(one._incoming) for one in port.tunnel._streams.values()) <= stream.WINDOW_BYTES
    await until(port.stored_bytes, 0)

    reader, writer = await asyncio.open_connection(sock=stalled[0])
    assert await reader.readexactly(len(data)) == data
    writer.close()
    await writer.wait_closed()


@with_port
async def test_rows_for_a_killed_process_are_bounded_and_swept(port, monkeypatch):
    caller = port.caller()
    peer = await caller.connect("worker", port.address)
    assert await is_echoed(peer, b"1")
    await kill(port.tunnel)
    answer = echo(peer, bytes(4 * MIB))
    [sending] = caller.tunnel._streams.values()
    await until(lambda: (sending._room, sending._outgoing), (0, []))

    monkeypatch.setattr(tunnel, "KEEPALIVE_SECONDS", 0.0)
    monkeypatch.setattr(tunnel, "SILENT_SECONDS", 0.0)
    monkeypatch.setattr(caller.tunnel, "_linger_seconds", 0.0)
    caller.tunnel._wake.set()
    assert isinstance(await answer, ConnectionLost)
    await until(lambda: caller.tunnel.is_open, False)
    await port.service.sweep(True)
    assert abs(await port.stored_bytes() - stream.WINDOW_BYTES) < 1000, "young rows stay"
    monkeypatch.setattr(service, "SILENT_SECONDS", 0.0)
    await port.service.sweep(True)
    assert await port.stored_bytes() == 0


@with_port
async def test_slow_worker_keeps_its_connection(port, monkeypatch):
    monkeypatch.setattr(peers, "TICK_SECONDS", 0.005)
    peer = await port.connect()
    assert await is_echoed(peer, b"1")
    [accepted] = port.server._connections
    accepted.set_reading(False)
    answer = echo(peer, b"2")
    await until(lambda: peer.silent_ticks > 10 * peers.SILENT_TICKS or answer.done())
    accepted.set_reading(True)
    assert isinstance(await answer, Reply)


@with_port
async def test_idle_stream_is_kept_alive(port, monkeypatch):
    monkeypatch.setattr(tunnel, "KEEPALIVE_SECONDS", 0.02)
    monkeypatch.setattr(tunnel, "IDLE_SECONDS", 0.02)
    peer = await port.connect()
    [idle] = port.tunnel._streams.values()
    await until(lambda: idle.received_packets > 6)
    assert await is_echoed(peer, b"1")


@pytest.mark.parametrize("fault", ["lost", "repeated"])
@with_port
async def test_gap_ends_only_its_connection(port, fault, monkeypatch):
    broken, other = await port.connect(), await port.connect()
    assert all([await is_echoed(broken, b"1"), await is_echoed(other, b"1")])
    receive, copies = port.tunnel._receive, {"lost": 0, "repeated": 2}[fault]
    port.tunnel._receive = lambda row: sum(receive(row) for _ in range(copies if b"victim" in row else 1))
    assert isinstance(await echo(broken, b"victim"), ConnectionLost)
    assert await is_echoed(other, b"2")


@with_port
async def test_row_that_commits_after_later_ones_is_read(port, url):
    peer, slow, taken = await port.connect(), await port.login(url), []
    receive = port.tunnel._receive
    port.tunnel._receive = lambda row: (taken.append(row), receive(row))[1]
    insert = f"INSERT INTO {role_of(url)}.quorate_tunnel (receiver, packets) VALUES ($1, 'late')"
    async with slow.transaction():
        await slow.execute(insert, port.tunnel.id)
        assert await is_echoed(peer, b"1")
    assert await is_echoed(peer, b"2")
    assert b"late" in taken


@with_port
async def test_tunnel_needs_no_lock_of_the_coordination_tables(port, url):
    blocker = await port.login(url)
    async with blocker.transaction():
        await blocker.execute(f"LOCK {role_of(url)}.quorate_kv_head, {role_of(url)}.quorate_kv_rows")
        assert await is_echoed(await port.connect(), b"1")


@pytest.mark.slow
@with_port
async def test_tunnel_waits_for_no_standby(port, synchronous):
    worker = TunnelPort(port.stack, False)
    worker.url = with_tables(synchronous.primary.limited_url())
    await worker.start()
    synchronous.standby.stop()
    port.stack.callback(synchronous.standby.restart)
    assert await is_echoed(await worker.connect(), bytes(MIB))


@with_port
async def test_crash_of_the_database_ends_connections_and_new_ones_work(port, postgres):
    peer = await port.connect()
    assert await is_echoed(peer, b"1")
    postgres.kill()
    try:
        assert isinstance(await echo(peer, b"2"), ConnectionLost)
        with pytest.raises(Unreachable, match=r"through the tunnel: the database .* is unavailable"):
            await port.connect()
    finally:
        await asyncio.to_thread(postgres.restart)
    assert await is_echoed(await port.connect(), b"3")
    seen = await port.watch_signs(port.tunnel.id)
    await until(lambda: seen[-1], "alive")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("who", ["tunnel", "caller"])
@with_port
async def test_living_fork_does_not_hide_the_end_of_a_stream(port, who):
    caller = port.caller()
    peer = await caller.connect("worker", port.address)
    port.fork()
    [own] = caller.tunnel._streams.values()
    (own if who == "tunnel" else peer.channel).close()
    await until(lambda: (peer.has_ended, caller.tunnel._streams, port.server._connections), (True, {}, {}))


@with_port
async def test_caller_that_was_paused_connects_again_before_it_calls(port, monkeypatch):
    caller = port.caller()
    for _ in range(2):
        assert await is_echoed(await caller.connect("worker", port.address), b"1")
    [given_up] = port.tunnel._streams.values()
    given_up.close()
    monkeypatch.setattr(tunnel, "lease_clock", lambda: lease_clock() + tunnel.SILENT_SECONDS)
    assert await is_echoed(caller.by_worker.get("worker") or await caller.connect("worker", port.address), b"2")


@with_port
async def test_worker_serves_through_its_other_connection_while_the_server_is_full(port, postgres):
    worker = TunnelPort(port.stack, False)
    worker.url = with_tables(postgres.limited_url())
    role = role_of(worker.url)
    postgres.sql(f"ALTER ROLE {role} CONNECTION LIMIT 1")
    await worker.start()
    peer = await worker.caller(postgres.store_url(role)).connect("worker", worker.address)
    assert await is_echoed(peer, b"1")
    postgres.sql(f"ALTER ROLE {role} CONNECTION LIMIT 2")
    seen = await worker.watch_signs(worker.tunnel.id)
    await until(lambda: seen[-1], "alive")
    assert await is_echoed(peer, b"2")


# Routes


@with_port
async def test_dead_worker_of_this_machine_opens_no_tunnel(port):
    caller, (address, id, _) = port.caller(), split_route(port.closed_route())
    with pytest.raises(Unreachable):
        await caller.connect("worker", join_route(address, id, describe_machine(None, is_forwarded=False)))
    assert not caller.tunnel.is_open


@both_ways
@with_port
async def test_busy_worker_opens_no_tunnel(port, is_encrypted):
    caller, route = port.caller(), join_route(await port.server.start("127.0.0.1:0"), port.tunnel.id)
    port.server._listener._pause(2 * routes.HEAD_START_TICKS * routes.TICK_SECONDS)
    assert await is_echoed(await caller.connect("worker", route), b"1")
    assert not caller.tunnel.is_open


@both_ways
@with_port
async def test_workers_with_the_same_address_are_told_apart(port, is_encrypted):
    other = TunnelPort(port.stack, False)
    other.server._encryption = port.encryption
    await other.start()
    address, caller = await port.server.start("127.0.0.1:0"), port.caller()
    for worker in port, other:
        peer = await caller.connect(worker.tunnel.id, join_route(address, worker.tunnel.id))
        assert await is_echoed(peer, b"1")
        await until(lambda: len(worker.server._latest), 1)  # noqa: B023
    assert peer.is_tunneled


@with_port
async def test_port_is_used_again_without_losing_or_reordering_a_call(port, monkeypatch):
    arrived, held, receive = [], [], bounds.Echo.receive

    def record(receiver, calls):
        arrived.extend(call.slot for call in calls if call.method == "cast")
        held.extend((receiver, call) for call in calls if call.arguments == b"slow")
        receive(receiver, [call for call in calls if call.arguments != b"slow"])

    monkeypatch.setattr(bounds.Echo, "receive", record)
    monkeypatch.setattr(peers, "PORT_RETRY_SECONDS", 0.05)
    monkeypatch.setattr(tunnel, "LINGER_SECONDS", 0.0)
    caller, route, count = port.caller(), port.closed_route(), 0
    peer = await caller.connect("worker", route)
    slow = echo(peer, b"slow")
    await port.server.start(peer.address)
    while peer.is_tunneled:
        peer = await caller.connect("worker", route)
        peer.tell(Call(0, "cast", b"", count, 0, 0.0, b""))
        count += 1
        await asyncio.sleep(0)
    await until(lambda: len(arrived), count)
    assert arrived == list(range(count))
    [(receiver, call)] = held
    receive(receiver, [call])
    assert isinstance(await slow, Reply)
    await until(lambda: caller.tunnel.is_open, False)


@with_port
async def test_port_that_has_answered_is_given_up_only_if_its_failure_lasts(port, monkeypatch):
    monkeypatch.setattr(routes, "FAILING_SECONDS", 3600.0)
    caller, route = port.caller(), join_route(await port.server.start("127.0.0.1:0"), port.tunnel.id)
    assert await caller.probe("worker", route) is False
    port.server._listener.close()
    for _ in range(2):
        with pytest.raises(Unreachable):
            await caller.connect("worker", route)
    assert not caller.tunnel.is_open
    monkeypatch.setattr(routes, "FAILING_SECONDS", 0.0)
    assert (await caller.connect("worker", route)).is_tunneled


@with_port
async def test_wait_for_a_dead_worker_ends_with_its_session(port, monkeypatch):
    monkeypatch.setattr(peers, "TUNNEL_CONNECT_SECONDS", 3600.0)
    monkeypatch.setattr(tunnel, "LINGER_SECONDS", 0.0)
    await kill(port.tunnel)
    caller = port.caller()
    connecting = asyncio.ensure_future(caller.connect("worker", port.closed_route()))
    await until(lambda: caller.tunnel.is_open)
    caller.check(set)
    with pytest.raises(Unreachable):
        await connecting
    await until(lambda: caller.tunnel.is_open, False)


# Rights and signs of life


@with_port
async def test_role_without_rights_reads_and_injects_nothing(port, postgres, url):
    schema, id, heard = role_of(url), port.tunnel.id, []
    stranger_url = postgres.limited_url()
    postgres.sql(f"GRANT USAGE ON SCHEMA {schema} TO {role_of(stranger_url)}")
    stranger, peer = await port.login(stranger_url), await port.connect()
    await stranger.add_listener(table.CHANNEL + id, lambda *notification: heard.append(notification[-1]))
    assert await is_echoed(peer, b"secret")
    await until(lambda: set(heard), {""})

    [victim] = port.tunnel._streams.values()
    forged = msgspec.msgpack.encode((tunnel.VERSION, victim.process, [stream.reset_packet(-victim.id)]))
    await stranger.execute("SELECT pg_notify($1, $2)", table.CHANNEL + id, forged.hex())
    for statement, *arguments in (
        ("SELECT * FROM {schema}.quorate_tunnel",),
        ("INSERT INTO {schema}.quorate_tunnel (receiver, packets) VALUES ($1, $2)", id, forged),
        (table.EXCHANGE, id, [], [], [], "1:1:"),
        (table.EXCHANGE, "", [id], [id], [forged], "1:1:"),
    ):
        with pytest.raises(asyncpg.InsufficientPrivilegeError):
            await stranger.fetch(statement.replace("{schema}", schema), *arguments)
    assert await is_echoed(peer, b"1")
    await stranger.execute(signs.life_sign_sql("dead"))
    assert await port.watch_signs("dead") == ["silent"]


@pytest.mark.parametrize("creator", ["owner", "writer", "postgres"])
@with_port
async def test_new_table_has_the_rights_of_the_present_ones(port, postgres, creator):
    url = with_tables(postgres.limited_url())
    owner = schema = role_of(url)
    writer, reader, outsider = (role_of(postgres.limited_url()) for _ in range(3))
    role = {"owner": owner, "writer": writer}.get(creator, creator)
    postgres.sql(
        f"GRANT USAGE, CREATE ON SCHEMA {schema} TO {writer}, {reader}, {outsider}",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {writer}",
        f"GRANT SELECT ON ALL TABLES IN SCHEMA {schema} TO {reader}",
        f"ALTER DEFAULT PRIVILEGES FOR ROLE {role} IN SCHEMA {schema} GRANT ALL ON TABLES TO PUBLIC, {outsider}",
    )
    worker = TunnelPort(port.stack, False)
    worker.url = url.replace(f"//{owner}:", f"//{role}:")
    await worker.start()
    callers = {name: worker.caller(url.replace(f"//{owner}:", f"//{name}:")) for name in (owner, writer, reader)}
    for name in owner, writer:
        assert await is_echoed(await callers[name].connect("worker", worker.address), b"1")
    with pytest.raises(Unreachable, match="permission denied for table quorate_tunnel"):
        await callers[reader].connect("worker", worker.address)
    may_read = [
        f"SELECT has_table_privilege('{name}', '{schema}.quorate_tunnel', 'SELECT')" for name in (reader, outsider)
    ]
    assert postgres.sql(*may_read).split() == ["t", "f"]


@pytest.mark.parametrize("first", ["service", "store"])
@with_port
async def test_temporary_member_of_the_owner_can_be_dropped(port, postgres, first):
    url = postgres.limited_url()
    owner, member = role_of(url), f"temporary_{role_of(url)}"
    postgres.sql(f"CREATE ROLE {member} LOGIN PASSWORD '{postgres.password}' IN ROLE {owner}")
    statements = {"service": create_statement(60), "store": store_schema.CREATE}
    with contextlib.closing(Database(parse_url(url))) as database:
        await database.fetch(statements[first])
    with contextlib.closing(Database(parse_url(url.replace(f"//{owner}:", f"//{member}:")))) as database:
        for statement in (*statements.values(), table.CREATE):
            await database.fetch(statement)
    postgres.sql(f"DROP ROLE {member}")
    worker = TunnelPort(port.stack, False)
    worker.url = url
    await worker.start()
    assert await is_echoed(await worker.caller().connect("worker", worker.address), b"1")


@with_port
async def test_sign_survives_idle_timeouts_and_an_assumed_role(port, postgres, url):
    owner, member = role_of(url), f"assuming_{role_of(url)}"
    postgres.sql(f"CREATE ROLE {member} LOGIN NOINHERIT PASSWORD '{postgres.password}' IN ROLE {owner}")
    connection = await port.login(url.replace(f"//{owner}:", f"//{member}:"))
    timeouts = "FROM pg_settings WHERE name LIKE 'idle%session_timeout'"
    await connection.execute(f"SET ROLE {owner}; SELECT set_config(name, '1h', false) {timeouts}")
    await connection.execute(signs.life_sign_sql("frozen"))
    assert await connection.fetchval(f"SELECT max(setting) {timeouts}") == "0"
    assert await port.watch_signs("frozen") == ["alive"]


@pytest.mark.parametrize(
    ("dialed", "at_server", "is_proxy"),
    [
        pytest.param(("10.0.0.9", 5432), ("10.0.0.1", 40000, "10.0.0.9", 5432), False, id="direct"),
        pytest.param(("192.0.2.9", 5432), ("192.0.2.1", 1234, "10.1.0.9", 5432), False, id="NAT at both ends"),
        pytest.param(("10.0.0.9", 5000), ("10.0.0.1", 40000, "172.17.0.2", 5432), False, id="published port"),
        pytest.param(("127.0.0.1", 5000), ("10.0.0.1", 1234, "10.0.0.9", 5432), False, id="sidecar"),
        pytest.param(("10.0.0.5", 5000), ("10.0.0.6", 1234, "10.0.0.9", 5432), True, id="other port"),
        pytest.param(("10.0.0.5", 5432), ("10.0.0.5", 1234, "10.0.0.9", 5432), True, id="same port"),
        pytest.param(("10.0.0.9", 5432), ("127.0.0.1", 1234, "127.0.0.1", 5432), True, id="beside the server"),
        pytest.param(("10.0.0.9", 5432), (), True, id="to a Unix socket"),
    ],
)
def test_proxy_is_told_from_nat(dialed, at_server, is_proxy):
    assert signs.has_remote_proxy(signs.Ends("10.0.0.1", 40000, *dialed), signs.Ends(*at_server)) is is_proxy


def test_proxy_passes_no_keepalives_on(postgres, url):
    with haproxy(server := f"127.0.0.1:{postgres.port}") as address:
        assert not asyncio.run(receives_keepalives(parse_url(with_tables(url.replace(server, address)))))


@with_port
async def test_nat_that_looks_like_a_proxy_keeps_the_sign_of_life(port, monkeypatch):
    monkeypatch.setattr(line, "has_remote_proxy", lambda own, at_server: True)
    worker = TunnelPort(port.stack, False)
    await worker.start()
    seen = await port.watch_signs(worker.tunnel.id)
    await until(lambda: seen[-1], "alive")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@with_port
async def test_fork_that_outlives_its_worker_gives_no_sign_of_life(port):
    seen = await port.watch_signs(port.tunnel.id)
    await until(lambda: seen[-1], "alive")
    port.fork()
    port.tunnel._pump.cancel()
    for connection in [
        kept for kept in forks._parent_only_sockets if isinstance(kept, PooledConnection) and kept.fileno() > 0
    ]:
        connection.transport.abort()  # as the kernel does: without a goodbye to the server
    await until(lambda: seen[-1], "silent")


@pytest.mark.slow
@with_port
async def test_process_that_freezes_before_a_large_answer_keeps_its_sign(port, postgres, url):
    own = port.stack.enter_context(
        contextlib.closing(line.TunnelConnection(parse_url(f"{url}&timeout=600"), "f0", lambda: None))
    )
    while not own.gets_notifications:
        await own.exchange({}, ())
    schema, count = role_of(url), "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE '% f0'"
    postgres.sql(f"INSERT INTO {schema}.quorate_tunnel (receiver, packets) VALUES ('f0', repeat('x', 4000000)::bytea)")
    own._connection.used_at = time.monotonic() + PATIENCE  # so the pool does not test it first
    own._connection.transport.pause_reading()
    exchanging = asyncio.ensure_future(own.exchange({}, ()))
    await asyncio.sleep(2 * table.UNANSWERED_MS / 1000)
    assert postgres.sql(count) == "1"
    own._connection.transport.resume_reading()
    assert len(await exchanging) == 1
    await own.exchange({}, ())
    assert await own._connection.driver.fetchval("SHOW tcp_user_timeout") == str(table.UNANSWERED_MS)


@pytest.mark.parametrize(
    ("at_port", "in_database", "reported"),
    [
        ("silent", "alive", ["alive"]),
        ("ended", "alive", ["alive"]),
        ("alive", "silent", ["alive"]),
        ("silent", "unknown", []),
        ("silent", "silent", ["silent"]),
        ("ended", "silent", ["ended"]),
    ],
)
def test_process_is_alive_if_any_source_says_so(at_port, in_database, reported):
    async def say(sign, process, on_sign):
        on_sign(sign)

    seen = []
    both = signs.CombinedLifeSigns(functools.partial(say, at_port), functools.partial(say, in_database))
    asyncio.run(both.watch(None, seen.append))
    assert seen == reported
