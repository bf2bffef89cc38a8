"""The parsers behind Python that read untrusted bytes: from nodes, clients, files and users.

Each target takes any bytes. It returns if the parser raises the documented error. If the parser accepts the bytes, the
target checks that the result encodes to the same bytes or can be used.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from quorate.client.urls import parse_url
from quorate.engine import messages
from quorate.engine.addresses import parse_address
from quorate.errors import ConfigError, InvalidArgument, NodeFailed, QuorateError, StorageError
from quorate.node.cluster.membership import Membership
from quorate.raft import (
    COMMAND,
    Configuration,
    Entry,
    Message,
    decode,
    decode_configuration,
    encode,
    encode_configuration,
)
from quorate.ring import Jump, JumpBack, Ketama, Maglev, Member, Rendezvous, Ring, SlotMap
from quorate.storage import Log, replay
from quorate.storage._storage import open_reader
from quorate.storage.directory import DataDirectory, Identity
from quorate.storage.snapshots import Snapshots
from quorate.store import Store, _store, commands
from quorate.store._store import encoded
from quorate.store.views import Limit, PermitKind, Status
from store.driver import Driver


class Target(NamedTuple):
    """``seeds`` returns valid inputs. ``cost`` is the relative time of a run, so that all targets take equally long."""

    name: str
    run: Callable[[bytes], object]
    seeds: Callable[[], list[bytes]]
    cost: int = 1


# Raft -----------------------------------------------------------------------------------------------------------------


def raft_message(data: bytes) -> None:
    """A message between nodes. Each has only one encoding, so an accepted message encodes to the same bytes."""
    try:
        decoded = decode(data)
    except InvalidArgument:
        return
    assert encode(decoded) == data
    repr(decoded)


def raft_messages() -> list[bytes]:
    route: dict[str, Any] = {"sender": 1, "receiver": 2, "term": 300, "incarnation": 1 << 63}
    entries = [Entry(index, 3, COMMAND, bytes([index]) * 5) for index in range(1, 4)]
    two = Configuration(7, (1, 2, 3), (1, 2), (9,), incarnations=((1, 5),), places=((1, b"\x01a\x01b"),))
    shapes: list[tuple[str, dict[str, Any]]] = [
        ("RequestVote", {"last_log_index": 70_000, "last_log_term": 2, "pre_vote": True, "configuration_index": 1}),
        ("RequestVoteResponse", {"granted": True}),
        ("AppendEntries", {"prev_log_index": 9, "prev_log_term": 3, "entries": entries, "leader_commit": 9}),
        ("AppendEntriesResponse", {"reject_index": 4, "hint_index": 3, "hint_term": 2}),
        ("Heartbeat", {"leader_commit": 1 << 40, "round": 2}),
        ("HeartbeatResponse", {"round": 2}),
        ("InstallSnapshot", {"snapshot_index": 8, "snapshot_term": 2, "configuration": two, "offset": 3, "length": 4,
                             "size": 99, "digest": 5, "data": b"abcd"}),
        ("InstallSnapshotResponse", {"success": True, "snapshot_index": 8, "offset": 7}),
        ("TimeoutNow", {}),
        ("ForwardProposal", {"id": 1 << 61, "entries": [b"x", b"yy"]}),
        ("ForwardProposalResponse", {"id": 5, "status": "overloaded", "leader": 2}),
        ("ForwardRead", {"id": 5}),
        ("ForwardReadResponse", {"id": 5, "index": 6}),
    ]  # fmt: skip
    return [encode(Message.make(type, **route, **fields)) for type, fields in shapes]


def configuration(data: bytes) -> None:
    try:
        decoded = decode_configuration(data, 7)
    except InvalidArgument:
        return
    assert encode_configuration(decoded) == data


def configurations() -> list[bytes]:
    place = ((1, b"\x01a\x0b127.0.0.1:1"),)
    return [
        encode_configuration(configuration)
        for configuration in (
            Configuration(incoming=(1, 2, 3)),
            Configuration(7, (1, 2, 3), (2, 3, 4), (8, 9), (4,), True, ((1, 77),), place),
            Configuration(incoming=tuple(range(1, 8)), learners=tuple(range(10, 14))),
        )
    ]


# Store ----------------------------------------------------------------------------------------------------------------


def state() -> Driver:
    """Return a store with rows in every table."""
    log = Driver()
    log.store.configure(1, 1, b"members")
    log.index = 1
    one, two = log.open(1), log.open(2)
    for number in range(6):
        log.ok(commands.put(f"k/{number}", bytes(number * 7)))
    log.ok(commands.put("mine", b"x", owned=True, session=one, number=1))
    pool: dict[str, Any] = {"kind": PermitKind.SEMAPHORE, "capacity": 2}
    for session in (one, two):
        log.ok(commands.acquire("pool", session=session, acquisition=1, units=2, value=b"v", **pool))
        log.ok(commands.acquire("lock", session=session, acquisition=2))
    log.ok(commands.delete("k/3", session=two, number=1))
    log.ok(commands.force_release("lock", "why"))
    return log


def state_with_ttls() -> Driver:
    """Return that store at the version that has keys with a time to live."""
    log = state()
    log.ok(commands.set_version(6))
    log.ok(commands.increment("hits", ttl_ms=100))
    log.ok(commands.transaction([], [commands.do_put(key, b"x", ttl_ms=100) for key in ("k/1", "k/2")]))
    return log


def take(now_us: int) -> bytes:
    parts = [commands.from_bucket("k", [1, 2], 7, now_us, 3, 1, 50, 9, 100), commands.from_bucket("", [], resets=True)]
    return _store.KeyDeadlines(Store()).stamp(commands.take("api", 100, 10**7, 10**6, parts), 1, now_us)


def state_with_buckets() -> Driver:
    log = state()
    log.ok(commands.set_version(7))
    log.ok(take(1000))
    return log


def snapshot(data: bytes) -> None:
    """A store's content, in pieces. An accepted one restores a working store that saves the same bytes."""
    step = 1 + len(data) // 3
    try:
        store = Store.restore([data[at : at + step] for at in range(0, len(data), step)])
    except StorageError, NodeFailed:
        return
    log = Driver(store)
    assert log.saved() == data
    log.do(commands.put("k/1", b"after"))
    for session in store.reader.sessions():
        log.do(commands.session_end(session.id, 2))


def snapshots() -> list[bytes]:
    return [Driver().saved(), state().saved(), state_with_ttls().saved()]


def command(data: bytes) -> None:
    """A command of the log. No bytes crash the store or make it inconsistent."""
    for log in (state(), state_with_ttls(), state_with_buckets()):
        apply_command(log, data)


def apply_command(log: Driver, data: bytes) -> None:
    before = log.index
    try:
        result = log.do(data)
    except NodeFailed:  # the command needs a newer version
        return
    assert log.store.applied_index == before + 1
    if result.status is Status.OK:
        assert Store.restore([log.saved()]).applied_index == before + 1


def commands_of_all_kinds() -> list[bytes]:
    c = commands
    return [
        c.compare_and_set("k/1", b"value", 4),
        c.put("k/2", b"value", session=2, owned=True, number=3, mark=1),
        c.delete("k/1"),
        c.delete_range("k/", "k0"),
        c.increment("n", 5),
        c.acquire("lock", session=2, acquisition=9, value=b"v"),
        c.release(session=2, acquisition=2),
        c.cancel(session=3, acquisition=2),
        c.force_release("lock", "why"),
        c.session_open(bytes(16), 5000, label=b"label"),
        c.session_end(2, 1),
        c.transaction([], [c.do_get("k/1"), c.do_put("k/2", b"x")]),
        c.set_limits({Limit.KEYS: 100}),
        c.compact_history(5),
        c.set_version(1),
        c.put("k/1", b"value", ttl_ms=5),
        c.compare_and_set("new", b"value", 0, ttl_ms=5),
        c.transaction([], [c.do_put("mine", b"x", ttl_ms=5), c.do_delete("k/2")]),
        c.increment("hits", ttl_ms=5),
        c.transaction([], [c.do_increment("new", ttl_ms=5)]),
        c.expire_keys([(state_with_ttls().index, 100), (1, 1)]),
        take(2000),
    ]


ANSWERS: list[Callable[[bytes], object]] = [
    lambda data: _store.decode_key(data, 1),
    lambda data: _store.decode_range(data, False, 1),
    lambda data: _store.decode_range(data, True, 1),
    _store.decode_count,
    _store.decode_session,
    lambda data: _store.decode_acquisition(data, 2, 1),
    lambda data: _store.decode_permit(data, b"pool"),
    lambda data: _store.decode_parts(data, 1),
    lambda data: _store.decode_events(data, 1),
]


def answer(data: bytes) -> None:
    """An answer of a node to a query or a watch, as a client reads it."""
    for decoder in ANSWERS:
        with contextlib.suppress(InvalidArgument):
            decoder(data)


def answers() -> list[bytes]:
    reader = state().store.reader
    return [
        encoded(reader, "key", "k/1"),
        encoded(reader, "range", "k/", "k0", 3, False, 1 << 20),
        encoded(reader, "range", "k/", "k0", 0, True, 1 << 20),
        encoded(reader, "count", "k/", "k0"),
        encoded(reader, "session", 2),
        encoded(reader, "acquisition", 2, 1),
        encoded(reader, "permit", "pool", 10),
    ]


def members(data: bytes) -> None:
    """The answers that Python code decodes."""
    for decoder in (Membership.decode, messages.decode_status):
        with contextlib.suppress(InvalidArgument):
            decoder(data)


def lists_of_members() -> list[bytes]:
    one = (1).to_bytes(8, "little") + b"\x01a\x0b127.0.0.1:1" + bytes([1 | 4 | 16]) + bytes(24)
    status = b"\x02\x00" + b"\x03a.b" + bytes(8) + b"\x01c" + bytes(8) + b"\x01\x00" + b"\x04role\x06leader"
    return [bytes(24) + b"\x00" + b"\x02\x00" + one + one, status]


# Files ----------------------------------------------------------------------------------------------------------------


@cache
def folder() -> Path:
    """Return a temporary directory, in memory if possible, because the tests only need the parsing."""
    place = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    path = Path(tempfile.mkdtemp(prefix="quorate-fuzz-", dir=place))
    atexit.register(shutil.rmtree, path, True)
    return path


def log_segment(data: bytes) -> None:
    """A segment file. A damaged one yields a prefix of the written entries or an error."""
    where = folder() / "log"
    where.mkdir(exist_ok=True)
    (where / "0000000000000001.log").write_bytes(data)
    try:
        recovered = replay(str(where))
    except StorageError:
        return
    for index, term, kind, payload in recovered.entries():
        assert index > 0
        assert term >= 0
        assert kind in range(16)
        assert len(payload) <= len(data)


def log_segments() -> list[bytes]:
    with tempfile.TemporaryDirectory() as name, DataDirectory(Path(name) / "d", node=1, cluster=bytes(16)) as directory:
        with Log(directory, segment_bytes=4096) as log:
            log.append([(1, b"a"), (1, b"bb" * 300)], hard_state=(1, 1, 0))
            log.wait(log.append([(2, b"")], hard_state=(2, 1, 1)))
            log.wait(log.append([(2, b"x" * 40)], first_index=3))
        return [next((Path(name) / "d" / "log").glob("*.log")).read_bytes()]


def snapshot_file(data: bytes) -> None:
    """A snapshot file. Its content is returned only if all checksums are correct."""
    path = folder() / "snapshot"
    path.write_bytes(data)
    try:
        with open_reader(str(path)) as reader:
            reader.prove()
            content = b"".join(reader.chunks())
    except StorageError, NodeFailed:
        return
    assert content == CONTENT


CONTENT = b"content of a snapshot" * 5


def snapshot_files() -> list[bytes]:
    kept = Snapshots(None, identity=Identity.new(node=1, cluster=bytes(16)))
    writer = kept.create(term=2, index=10, configuration=b"a b c", configuration_index=1)
    writer.write(CONTENT)
    writer.finish()
    with kept.file() as file:
        return [file.read()]


# Rings ----------------------------------------------------------------------------------------------------------------

PLACEMENTS: list[Any] = [Ring, Jump, JumpBack, Rendezvous, Maglev, SlotMap, Ketama]


def ring(data: bytes) -> None:
    """A stored ring or other placement. An accepted one encodes to the same bytes and has an owner for each key."""
    for kind in PLACEMENTS:
        try:
            decoded = kind.from_bytes(data)
        except QuorateError:
            continue
        assert decoded.to_bytes() == data
        if len(decoded):
            assert decoded["key"] is not None


def rings() -> list[bytes]:
    nodes = ["n1", "n2", "n3"]
    examples: list[Any] = [
        Ring(["n1", "n2", Member("n3", weight=2)], vnodes=3),
        Jump(nodes),
        JumpBack(nodes),
        Rendezvous(nodes),
        Maglev(nodes, table_size=7),
        SlotMap(nodes, slots=8),
        Ketama(nodes),
    ]
    return [ring.to_bytes() for ring in examples]


# Texts ----------------------------------------------------------------------------------------------------------------


def text(data: bytes) -> None:
    """An address or a URL written by a user."""
    written = data.decode(errors="replace")
    with contextlib.suppress(ConfigError):
        assert str(parse_address(written))
    with contextlib.suppress(ConfigError):
        assert parse_url(written or "?", environ={}).addresses


def texts() -> list[bytes]:
    return [
        b"127.0.0.1:7400",
        b"[::1]:7400",
        b"unix:/run/a.sock",
        b"quorate://db1,db2:7500/billing/?near=no&timeout=2.5&cluster=00112233445566778899aabbccddeeff",
        b"quorate://[::1]:1,unix:/a?label=x%20y",
    ]


TARGETS = [
    Target("raft_message", raft_message, raft_messages),
    Target("configuration", configuration, configurations),
    Target("snapshot", snapshot, snapshots, 10),
    Target("command", command, commands_of_all_kinds, 20),
    Target("answer", answer, answers, 3),
    Target("members", members, lists_of_members, 3),
    Target("log_segment", log_segment, log_segments, 30),
    Target("snapshot_file", snapshot_file, snapshot_files, 20),
    Target("ring", ring, rings, 5),
    Target("text", text, texts, 5),
]
