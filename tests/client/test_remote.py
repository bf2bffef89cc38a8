"""The client engine against fake nodes: where it sends requests, when it repeats them, and which errors it raises."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from client.fake import (
    AWAIT,
    DONE,
    MEMBERS,
    NO_LEADER,
    NOT_LEADER,
    OVERLOADED,
    PROPOSE,
    QUERY,
    READ,
    RENEW,
    WATCH,
    Answer,
    FakeNode,
    Request,
    cluster_of_fakes,
)
from node.clusters import free_sockets, until
from quorate._process.system import USES_LINUX
from quorate.client._client import NativeClient
from quorate.engine._engine import PendingReply
from quorate.errors import (
    ConfigError,
    ConnectionLost,
    Indeterminate,
    InvalidArgument,
    NodeFailed,
    NoQuorum,
    NotHappened,
    NotLeader,
    Overloaded,
    RequestTimeout,
)
from quorate.node.node import NativeNode
from quorate.store import commands

PUT = commands.put("k", "v")
LOCAL_QUERY = struct.pack("<BQBH", 1, 0, 1, 1) + b"k"
LINEARIZABLE_QUERY = struct.pack("<BQBH", 0, 0, 1, 1) + b"k"
WATCH_ALL = struct.pack("<QIIIHH", 0, 1, 10, 1000, 0, 0)
LONG = 20.0


@pytest.fixture
def nodes() -> Iterator[list[FakeNode]]:
    nodes = cluster_of_fakes()
    yield nodes
    for node in nodes:
        node.stop()


@pytest.fixture
def remote(nodes: list[FakeNode]) -> Iterator[NativeClient]:
    """A client that knows the leader, so that every change and read goes to the first node."""
    with NativeClient([node.address for node in nodes]) as client:
        wait_settled(client, "n1")
        yield client


def answers_nothing(node: FakeNode, ask: Request) -> Answer:
    return None


def refuses(outcome: int) -> Callable[[FakeNode, Request], Answer]:
    return lambda node, ask: (outcome, 0, b"")


def kinds(node: FakeNode) -> list[int]:
    return [ask.kind for ask in node.requests]


def wait_settled(remote: NativeClient, leader: str) -> None:
    """Wait until the client is connected to the leader and to another node."""
    until(lambda: remote.status()["leader"] == leader and leader in remote.status()["connections"]["nodes"], LONG)
    until(lambda: remote.status()["connections"]["open"] >= 2, LONG)


# Routing


def test_one_address_leads_to_the_whole_cluster(nodes: list[FakeNode]) -> None:
    with NativeClient(nodes[2].address, label="somebody") as remote:
        remote.wait_connected(LONG)
        wait_settled(remote, "n1")
        assert remote.members() == [(node.id, f"n{node.id}", node.address, True) for node in nodes]
        assert remote.cluster == nodes[0].cluster
        assert remote.leadership() == (0, 1, 1)
        assert "leader n1" in repr(remote)
        hello = nodes[2].hellos[0]
        assert hello[0] == 1
        assert hello[1:17] == bytes(16)  # the first hello accepts any cluster
        assert nodes[0].hellos[0][1:17] == nodes[0].cluster
        assert struct.unpack_from("<I", hello, 33) == (os.getpid(),)
        assert hello[45:] == b"\x08somebody"


def test_writes_and_linearizable_reads_go_to_the_leader_and_local_reads_elsewhere(
    nodes: list[FakeNode], remote: NativeClient
) -> None:
    wait_settled(remote, "n1")
    for kind, body in [
        (PROPOSE, PUT),
        (READ, b""),
        (QUERY, LINEARIZABLE_QUERY),
        (AWAIT, struct.pack("<QQ", 1, 2)),
        (RENEW, struct.pack("<HQ", 1, 5)),
        (MEMBERS, b""),
    ]:
        assert remote.ask(kind, body, LONG).wait() == (7, None)
    assert kinds(nodes[0]) == [PROPOSE, READ, QUERY, AWAIT, RENEW, MEMBERS]
    assert remote.ask(QUERY, LOCAL_QUERY, LONG).wait() == (7, None)
    assert remote.ask(WATCH, WATCH_ALL, LONG).wait() == (7, None)
    assert sorted(kinds(nodes[1]) + kinds(nodes[2])) == [QUERY, WATCH]


def test_local_reads_never_go_back_in_time(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    nodes[0].handler = lambda node, ask: (DONE, 41, b"")
    assert remote.propose(PUT, LONG).wait()[0] == 41
    remote.ask(QUERY, LOCAL_QUERY, LONG).wait()
    remote.ask(QUERY, struct.pack("<BQBH", 1, 99, 1, 1) + b"k", LONG).wait()
    requests = nodes[1].requests + nodes[2].requests
    assert [struct.unpack_from("<BQ", ask.body) for ask in requests] == [(1, 41), (1, 99)]
    remote.ask(AWAIT, struct.pack("<QQ", 1, 2), LONG).wait()
    remote.ask(AWAIT, struct.pack("<QQQ", 1, 2, 3), LONG).wait()
    assert [ask.body for ask in nodes[0].requests if ask.kind == AWAIT] == [struct.pack("<QQQ", 1, 2, 41)] * 2


def ignores_local_reads(node: FakeNode, ask: Request) -> Answer:
    """Answer as a node that is cut off from the cluster: it never applies the entry that a local read waits for."""
    return None if ask.kind in (QUERY, WATCH) else (DONE, 7, b"")


def near_of(nodes: list[FakeNode], remote: NativeClient) -> FakeNode:
    """Return the node to which the client sends its local reads."""
    remote.ask(QUERY, LOCAL_QUERY, LONG).wait()
    return next(node for node in nodes if kinds(node) == [QUERY])


def test_local_reads_and_watches_leave_a_node_without_progress(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    near = near_of(nodes, remote)
    near.handler = ignores_local_reads
    watch = remote.ask(WATCH, WATCH_ALL, LONG)
    until(lambda: WATCH in kinds(near), LONG)
    assert remote.ask(QUERY, LOCAL_QUERY, LONG).wait() == (7, None)
    assert watch.wait() == (7, None)
    requests = len(near.requests)
    assert remote.ask(QUERY, LOCAL_QUERY, LONG).wait() == (7, None)
    assert len(near.requests) == requests  # the client avoids the node for a while


def test_next_local_read_after_a_timeout_goes_to_another_node(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    near = near_of(nodes, remote)
    near.handler = ignores_local_reads
    before = len(near.requests)
    with pytest.raises(RequestTimeout):
        remote.ask(QUERY, LOCAL_QUERY, 0.05).wait()
    assert remote.ask(QUERY, LOCAL_QUERY, LONG).wait() == (7, None)
    until(lambda: len(near.requests) > before, LONG)  # the node may read the first request late
    assert [request.patience_ms <= 50 for request in near.requests[before:]] == [True]


def test_local_read_times_out_if_there_is_no_other_node() -> None:
    with FakeNode(1, handler=ignores_local_reads) as node, NativeClient(node.address) as remote:
        remote.wait_connected(LONG)
        with pytest.raises(RequestTimeout):
            remote.ask(QUERY, LOCAL_QUERY, 1.0).wait()
        assert kinds(node) == [QUERY]


def test_client_without_follow_uses_only_the_given_addresses(nodes: list[FakeNode]) -> None:
    with NativeClient(nodes[1].address, follow=False) as remote:
        remote.wait_connected(LONG)
        assert remote.propose(PUT, LONG).wait()[0] == 7
        assert kinds(nodes[1]) == [PROPOSE]
        assert not nodes[0].hellos
        assert not nodes[2].hellos


def test_host_names_are_resolved(nodes: list[FakeNode]) -> None:
    with NativeClient(f"localhost:{nodes[0].port}") as remote:
        assert remote.propose(PUT, LONG).wait()[0] == 7


@pytest.mark.parametrize("form", ["unix:{}", "unix://{}"])
def test_client_connects_over_a_unix_socket(form: str, tmp_path: Path) -> None:
    path = tmp_path / "q.sock"
    with (
        NativeNode("a", 1, {1: ("a", f"unix:{path}")}, durability="memory") as node,
        NativeClient(form.format(path)) as remote,
    ):
        index, _ = remote.propose(PUT, LONG).wait()
        assert node.reader.get("k").mod_revision == index  # type: ignore[union-attr]
        assert remote.status()["leader"] == "a"


def test_large_answers_and_many_concurrent_requests_arrive(nodes: list[FakeNode], remote: NativeClient) -> None:
    for fake in nodes:  # a slow leader may be left for another node
        fake.handler = lambda node, ask: (DONE, 1, ask.body * (1000 if len(ask.body) > 1000 else 1))
    large = remote.ask(QUERY, LINEARIZABLE_QUERY + bytes(5000), LONG)
    many = [remote.ask(QUERY, LINEARIZABLE_QUERY + struct.pack("<I", number), LONG) for number in range(6000)]
    assert len(large.wait()[1] or b"") > 5_000_000
    for number, reply in enumerate(many):
        assert reply.wait()[1] == LINEARIZABLE_QUERY + struct.pack("<I", number)


def test_many_threads_share_a_client(nodes: list[FakeNode], remote: NativeClient) -> None:
    for fake in nodes:
        fake.handler = lambda node, ask: (DONE, 1, ask.body)
    wrong: list[object] = []

    def work(number: int) -> None:
        for turn in range(200):
            body = LINEARIZABLE_QUERY + struct.pack("<II", number, turn)
            if remote.ask(QUERY, body, LONG).wait()[1] != body:
                wrong.append((number, turn))

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wrong


# A new leader


def test_client_follows_news_of_a_new_leader(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    seen = remote.leadership()
    for node in nodes:
        node.announce(3, 2)
    remote.wait_change(seen, LONG)
    until(lambda: remote.leadership() == (0, 2, 3), LONG)
    remote.propose(PUT, LONG).wait()
    assert kinds(nodes[2]) == [PROPOSE]
    nodes[0].announce(1, 1)  # old news
    remote.barrier(LONG).wait()
    assert kinds(nodes[2]) == [PROPOSE, READ]


def test_lost_write_is_unknown_and_reads_are_repeated_at_the_new_leader(
    nodes: list[FakeNode], remote: NativeClient
) -> None:
    wait_settled(remote, "n1")
    nodes[0].handler = answers_nothing
    put = remote.propose(PUT, LONG)
    read = remote.barrier(LONG)
    query = remote.ask(QUERY, LINEARIZABLE_QUERY, LONG)
    until(lambda: len(nodes[0].requests) == 3, LONG)
    nodes[0].stop()
    with pytest.raises(ConnectionLost):
        put.wait()
    for node in nodes[1:]:
        node.announce(2, 2)
    assert read.wait() == (7, None)
    assert query.wait() == (7, None)
    assert PROPOSE not in kinds(nodes[1]) + kinds(nodes[2])


def test_refused_write_is_repeated_once_there_is_a_leader(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    nodes[0].handler = refuses(NO_LEADER)
    put = remote.propose(PUT, LONG)
    until(lambda: nodes[0].requests, LONG)
    for node in nodes:
        node.announce(2, 2)
    assert put.wait() == (7, None)
    assert kinds(nodes[1]) == [PROPOSE]


@pytest.mark.parametrize(("outcome", "error"), [(NO_LEADER, NoQuorum), (NOT_LEADER, NotLeader)])
def test_refusals_until_the_timeout_are_raised(
    outcome: int, error: type[NotHappened], nodes: list[FakeNode], remote: NativeClient
) -> None:
    for node in nodes:
        node.handler = refuses(outcome)

    def is_repeated_and_refused() -> bool:
        before = len(nodes[0].requests)
        # The outcome is unknown if the last refusal arrives after the timeout.
        with pytest.raises((error, RequestTimeout)) as caught:
            remote.propose(PUT, 0.3).wait()
        return isinstance(caught.value, error) and len(nodes[0].requests) > before + 1

    until(is_repeated_and_refused, LONG)


def test_other_refusals_are_raised_at_once(nodes: list[FakeNode], remote: NativeClient) -> None:
    nodes[0].handler = refuses(OVERLOADED)
    with pytest.raises(Overloaded):
        remote.propose(PUT, LONG).wait()
    assert len(nodes[0].requests) == 1


def test_unreachable_leader_is_reached_through_another_node(nodes: list[FakeNode]) -> None:
    nodes[0].stop()
    with NativeClient([node.address for node in nodes]) as remote:
        assert remote.propose(PUT, LONG).wait() == (7, None)


def test_client_leaves_a_node_that_hangs(nodes: list[FakeNode], remote: NativeClient) -> None:
    """As after SIGSTOP, the connection stays open but no data comes. The client asks other nodes for the leader."""
    wait_settled(remote, "n1")
    nodes[0].handler = answers_nothing
    nodes[0].answers_status = False
    put = remote.propose(PUT, LONG)
    read = remote.barrier(LONG)
    until(lambda: len(nodes[0].requests) >= 2, LONG)
    for node in nodes[1:]:
        node.announce(2, 2)
    assert read.wait() == (7, None)  # repeated at once, because a read changes nothing
    with pytest.raises(ConnectionLost):
        put.wait()
    assert remote.propose(PUT, LONG).wait() == (7, None)


def test_requests_to_a_single_node_that_hangs_fail(nodes: list[FakeNode]) -> None:
    with NativeClient(nodes[0].address, follow=False) as remote:
        remote.wait_connected(LONG)
        nodes[0].handler = answers_nothing
        nodes[0].answers_status = False
        with pytest.raises(RequestTimeout):
            remote.propose(PUT, 0.3).wait()
        with pytest.raises(ConnectionLost):
            remote.propose(PUT, LONG).wait()
        nodes[0].handler = lambda node, ask: (DONE, 9, b"")
        assert remote.barrier(LONG).wait()[0] == 9  # the client connected again


def test_watch_may_get_no_answer_for_a_long_time(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    for node in nodes:
        node.handler = answers_nothing
    watch = remote.ask(WATCH, WATCH_ALL, 2.5)
    with pytest.raises(RequestTimeout):
        watch.wait()
    assert (
        sum(len(node.requests) for node in nodes) == 1
    )  # the watch is not repeated, because the node still answers status requests
    assert remote.status()["connections"]["lost"] == 0


# Unreachable and wrong servers


def test_error_names_each_unreachable_address_with_its_reason() -> None:
    with free_sockets(1)[0] as listener:
        port = listener.getsockname()[1]
    # libc asks no name server for a name with such a character.
    with NativeClient([f"127.0.0.1:{port}", "no!host.invalid:7400", "unix:/nowhere/q.sock"]) as remote:
        until(lambda: "host not found" in str(remote.status()["troubles"]))
        put = remote.propose(PUT, 1.0)
        with pytest.raises(NoQuorum) as caught:
            put.wait()
    message = str(caught.value)
    assert f"127.0.0.1:{port} (connection refused)" in message
    assert "no!host.invalid:7400 (host not found" in message
    assert "unix:/nowhere/q.sock (no such file or directory)" in message


def serving(conversation: Callable[[socket.socket], None]) -> tuple[socket.socket, str]:
    """Start a server that is not a node."""
    listener = socket.create_server(("127.0.0.1", 0))

    def run() -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            with connection:
                try:
                    conversation(connection)
                except OSError:
                    pass

    threading.Thread(target=run, daemon=True).start()
    return listener, f"127.0.0.1:{listener.getsockname()[1]}"


def http(connection: socket.socket) -> None:
    connection.recv(1)
    connection.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")


def test_server_with_another_protocol_is_reported_at_once() -> None:
    listener, address = serving(http)
    with listener, NativeClient(address) as remote:
        with pytest.raises(ConfigError, match="peer is not a Quorate node; check the port"):
            remote.wait_connected(LONG)
        with pytest.raises(NoQuorum, match="not a Quorate node"):
            remote.propose(PUT, 0.1).wait()


def test_server_that_never_answers_is_given_up() -> None:
    listener, address = serving(lambda connection: connection.recv(1 << 20, socket.MSG_WAITALL) and None)
    with listener, NativeClient(address) as remote:
        until(lambda: "does not answer" in str(remote.status()["troubles"]), LONG)
        with pytest.raises(NoQuorum, match="accepts connections but does not answer"):
            remote.wait_connected(0.01)


def test_another_cluster_is_refused(nodes: list[FakeNode]) -> None:
    with (
        NativeClient(nodes[0].address, cluster=b"x" * 16) as remote,
        pytest.raises(ConfigError, match="belongs to another cluster"),
    ):
        remote.wait_connected(LONG)


def test_client_ignores_addresses_of_another_cluster(nodes: list[FakeNode]) -> None:
    with FakeNode(1, cluster=b"quite another 16") as stranger, NativeClient(nodes[0].address) as first:
        first.wait_connected(LONG)
        with NativeClient([stranger.address, nodes[0].address], cluster=first.cluster) as remote:
            assert remote.propose(PUT, LONG).wait() == (7, None)
            assert not stranger.requests


def test_node_that_refuses_the_client_is_named_in_the_error() -> None:
    with FakeNode(1, refusal="too many clients") as node, NativeClient(node.address) as remote:
        until(lambda: "too many clients" in str(remote.status()["troubles"]), LONG)
        with pytest.raises(NoQuorum, match="refused the client: too many clients"):
            remote.propose(PUT, 0.1).wait()


def test_error_without_a_leader_says_that_a_majority_is_needed(nodes: list[FakeNode]) -> None:
    for node in nodes:
        node.leadership = (0, 4)
        node.handler = refuses(NO_LEADER)
    with NativeClient([node.address for node in nodes]) as remote:
        with pytest.raises(NoQuorum, match="a majority of the members must run"):
            remote.propose(PUT, 0.2).wait()
        with pytest.raises(NoQuorum, match="no leader"):
            remote.wait_connected(0.2)
        put = remote.propose(PUT, LONG)
        nodes[1].handler = lambda node, ask: (DONE, 8, b"")
        for node in nodes:
            node.announce(2, 5)
        assert put.wait() == (8, None)


def test_invalid_data_ends_only_its_connection(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    lost = remote.status()["connections"]["lost"]
    nodes[0]._broadcast(b"QRT\x01 and then something that is not a frame")
    until(lambda: remote.status()["connections"]["lost"] > lost, LONG)
    assert remote.propose(PUT, LONG).wait() == (7, None)


def test_client_reconnects_after_all_nodes_were_stopped(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    seen = remote.leadership()
    for node in nodes:
        node.stop()
    remote.wait_change(seen, LONG)
    until(lambda: not remote.connected, LONG)

    def no_node_is_reachable() -> bool:
        try:
            remote.propose(PUT, 0.2).wait()
        except ConnectionLost:  # this request was sent before the nodes stopped
            return False
        except NoQuorum as error:
            return "no node reachable" in str(error)
        return False

    until(no_node_is_reachable, LONG)
    put = remote.propose(PUT, LONG)
    for node in nodes:
        node.restart()
    assert put.wait() == (7, None)
    until(lambda: remote.connected, LONG)


# Limits


def test_requests_in_flight_are_bounded_and_a_full_queue_refuses(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    nodes[0].handler = answers_nothing
    pending: list[PendingReply] = []

    def fill_queue() -> None:
        while len(pending) < 200_000:
            pending.append(remote.barrier(LONG))

    with pytest.raises(Overloaded, match="request queue is full"):
        fill_queue()
    assert remote.status()["queues"]["in_flight"] <= 4096 + 1  # one more request checks whether the node still answers
    assert 65_536 <= len(pending) <= 65_536 + 32_768
    remote.close()
    outcomes = set()
    for reply in pending[:5000]:
        with pytest.raises(NodeFailed) as caught:
            reply.wait()
        outcomes.add(type(caught.value.outcome))
    assert outcomes == {NotHappened, Indeterminate}


def test_timed_out_requests_leave_nothing_behind() -> None:
    with NativeClient("127.0.0.1:1") as remote:
        for _ in range(5):
            pending = [remote.barrier(0.01) for _ in range(5000)]
            for reply in pending:
                with pytest.raises(NoQuorum):
                    reply.wait()
        until(lambda: remote.status()["queues"] == {"requests": 0, "in_flight": 0, "parked": 0, "output_bytes": 0})


def test_invalid_arguments_are_refused(nodes: list[FakeNode], remote: NativeClient) -> None:
    with pytest.raises(InvalidArgument, match="invalid command"):
        remote.propose(PUT + b"more", LONG)
    with pytest.raises(InvalidArgument, match="finite number"):
        remote.barrier(float("inf"))
    with pytest.raises(InvalidArgument, match="invalid kind"):
        remote.ask(77, b"", LONG)
    for addresses, message in [([], "at least one node"), ("h1", "host:port"), (["unix:" + "x" * 200], "too long")]:
        with pytest.raises(ConfigError, match=message):
            NativeClient(addresses)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match="at most 255"):
        NativeClient("h1:1", label="x" * 256)
    with pytest.raises(InvalidArgument, match="16 bytes"):
        NativeClient("h1:1", cluster=b"short")


# Closing


def test_closing_ends_pending_requests_and_can_be_repeated(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    nodes[0].handler = answers_nothing
    sent = remote.propose(PUT, LONG)
    until(lambda: nodes[0].requests, LONG)
    remote.close()
    remote.close()
    with pytest.raises(NodeFailed) as caught:
        sent.wait()
    assert isinstance(caught.value.outcome, Indeterminate)
    with pytest.raises(NodeFailed) as caught:
        remote.propose(PUT, LONG)
    assert isinstance(caught.value.outcome, NotHappened)
    with pytest.raises(NodeFailed, match="the client is closed"):
        remote.wait_connected(LONG)
    assert not remote.alive
    assert "closed" in repr(remote)


def test_many_clients_leave_no_descriptors(nodes: list[FakeNode]) -> None:
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(50):
        with NativeClient([node.address for node in nodes]) as remote:
            remote.barrier(LONG).wait()
        del remote
    for node in nodes:
        node.cut()
    assert until(lambda: len(os.listdir("/proc/self/fd")) <= before, LONG)


def test_forked_child_cannot_use_the_client(nodes: list[FakeNode], remote: NativeClient) -> None:
    wait_settled(remote, "n1")
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            remote.propose(PUT, 1.0)
        except NodeFailed as error:
            remote.close()
            os.write(writing, str(error).encode())
        os._exit(0)
    os.waitpid(child, 0)
    os.close(writing)
    assert b"cannot be used in a forked child; connect after the fork" in os.read(reading, 1000)
    os.close(reading)
    assert remote.propose(PUT, LONG).wait() == (7, None)


def start_python(code: str, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", code, *arguments], stdout=subprocess.PIPE, text=True)


BEGIN = """
import sys
from quorate.client._client import NativeClient
remote = NativeClient(sys.argv[1])
remote.barrier(20.0).wait()
"""


def test_interpreter_can_exit_without_closing_the_client(nodes: list[FakeNode]) -> None:
    with start_python(BEGIN + "kept = remote.ask(4, bytes(24), 100.0); print('bye')", nodes[0].address) as process:
        out, _ = process.communicate(timeout=60)
        assert out == "bye\n"
        assert process.returncode == 0


def test_ctrl_c_interrupts_a_wait(nodes: list[FakeNode]) -> None:
    nodes[0].handler = lambda node, ask: None if ask.kind == PROPOSE else (DONE, 7, b"")
    code = BEGIN + (
        "from quorate.store import commands\n"
        "try:\n"
        "    put = remote.propose(commands.put('k', 'v'), 1000.0)\n"
        "    print('waits', flush=True)\n"
        "    put.wait()\n"
        "except KeyboardInterrupt:\n"
        "    print('interrupted')"
    )
    with start_python(code, nodes[0].address) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "waits\n"
        until(lambda: PROPOSE in kinds(nodes[0]), LONG)
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=60)[0] == "interrupted\n"


@pytest.mark.skipif(not USES_LINUX, reason="other builds do not name threads")
def test_native_thread_has_a_name_and_blocks_signals(nodes: list[FakeNode], remote: NativeClient) -> None:
    names = {}
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # a thread of an earlier test has just ended
            names[(task / "comm").read_text().strip()] = (task / "status").read_text()
    assert "quorate-client" in names
    blocked = next(line for line in names["quorate-client"].splitlines() if line.startswith("SigBlk"))
    assert int(blocked.split()[1], 16) & (1 << (signal.SIGINT - 1))
