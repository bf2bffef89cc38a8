"""Hostile bytes and messages are refused, are counted by reason, and change nothing.

Hypothesis creates messages and events of all kinds from the fields of the codec.
"""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from effort import effort
from quorate.errors import InvalidArgument
from quorate.raft import (
    AddLearner,
    AddVoter,
    Applied,
    Campaign,
    Compact,
    Configuration,
    DiskStalled,
    Entry,
    ForgetLeader,
    LeaderConnectionClosed,
    Message,
    MoveMember,
    Persisted,
    Propose,
    ProposeChange,
    Raft,
    ReadIndex,
    Receive,
    RemoveMember,
    SnapshotFailed,
    SnapshotPersisted,
    Tick,
    TransferLeadership,
    Unreachable,
    decode,
    encode,
)
from raft.harness import Cluster

LARGE = 2**64 - 1
TYPES = {
    "RequestVote": ["last_log_index", "last_log_term", "pre_vote", "transfer", "configuration_index"],
    "RequestVoteResponse": ["granted", "pre_vote"],
    "AppendEntries": ["prev_log_index", "prev_log_term", "leader_commit", "entries", "round"],
    "AppendEntriesResponse": ["success", "match_index", "reject_index", "hint_index", "hint_term", "round"],
    "Heartbeat": ["leader_commit", "round"],
    "HeartbeatResponse": ["round"],
    "InstallSnapshot": [
        "snapshot_index",
        "snapshot_term",
        "configuration",
        "offset",
        "length",
        "size",
        "digest",
        "data",
    ],
    "InstallSnapshotResponse": ["snapshot_index", "snapshot_term", "offset", "success"],
    "TimeoutNow": [],
    "ForwardProposal": ["id", "entries"],
    "ForwardProposalResponse": ["id", "status", "index", "leader"],
    "ForwardRead": ["id"],
    "ForwardReadResponse": ["id", "index", "status"],
}
MAY_BE_UNKNOWN = {"RequestVote", "AppendEntries", "Heartbeat", "InstallSnapshot"}
"""Messages that may come from unknown members, because a leader or candidate may have a newer configuration."""
STATUSES = ["accepted", "not_leader", "no_leader", "overloaded", "transferring", "invalid"]

small = st.integers(0, 6)
u64 = st.one_of(small, st.integers(0, LARGE), st.sampled_from([2**63, LARGE - 1, LARGE]))


@st.composite
def entry_lists(draw: Any, first: int | None = None) -> list[Entry]:
    """Entries that are mostly in order."""
    count = draw(st.integers(0, 4))
    index = draw(u64) if first is None else first
    term = draw(st.integers(0, 4))
    lists = []
    for _ in range(count):
        index += draw(st.sampled_from([1, 1, 1, 1, 0, 2]))
        term += draw(st.sampled_from([0, 0, 1, -1]))
        kind, data = draw(st.sampled_from([0, 0, 0, 1, 2])), draw(st.binary(max_size=6))
        lists.append(Entry(index & LARGE, term & LARGE, kind, data))
    return lists


@st.composite
def configurations(draw: Any) -> Configuration:
    ids = draw(st.lists(st.integers(1, 9), min_size=1, max_size=6, unique=True))
    cut = draw(st.integers(1, len(ids)))
    places = tuple((id, draw(st.binary(min_size=1, max_size=9))) for id in sorted(ids) if id % 2)
    return Configuration(
        index=draw(small), incoming=tuple(sorted(ids[:cut])), learners=tuple(sorted(ids[cut:])), places=places
    )


@st.composite
def messages(draw: Any, members: Any = u64, numbers: Any = u64) -> Message:
    type = draw(st.sampled_from(sorted(TYPES)))
    fields: dict[str, Any] = {
        "group": draw(st.sampled_from([0, 0, 0, 0, 1, LARGE])),
        "sender": draw(members),
        "receiver": draw(members),
        "term": draw(numbers),
        "incarnation": draw(st.sampled_from([0, 0, 7])),
    }
    for name in TYPES[type]:
        if name in ("pre_vote", "transfer", "granted", "success"):
            fields[name] = draw(st.booleans())
        elif name == "entries":
            fields[name] = draw(entry_lists(fields.get("prev_log_index")))
        elif name == "configuration":
            fields[name] = draw(configurations())
        elif name == "status":
            fields[name] = draw(st.sampled_from(STATUSES))
        elif name == "data":
            fields[name] = draw(st.binary(max_size=8))
        else:
            fields[name] = draw(numbers)
    try:
        return Message.make(type, **fields)
    except InvalidArgument, OverflowError:
        # This combination cannot be built, so use a simple message.
        return Message.make("TimeoutNow", sender=1, receiver=2, term=fields["term"])


def events(members: Any = u64, numbers: Any = u64) -> Any:
    now = st.integers(0, 10**9)
    change = st.one_of(
        st.builds(AddVoter, st.integers(1, 9), st.sampled_from([0, 7])),
        st.builds(AddLearner, st.integers(1, 9), st.sampled_from([0, 7])),
        st.builds(RemoveMember, st.integers(1, 9)),
        st.builds(MoveMember, st.integers(1, 9), st.binary(max_size=9)),
    )
    payload = st.binary(max_size=9)
    changes = st.lists(change, min_size=1, max_size=3).map(tuple)
    return st.one_of(
        st.builds(Receive, message=messages(members, numbers), now=now),
        st.builds(Tick, now=now),
        st.builds(Propose, st.one_of(payload, st.lists(payload, min_size=1, max_size=3)), id=numbers, now=now),
        st.builds(ProposeChange, changes, id=numbers, joint=st.sampled_from(["auto", "explicit"]), now=now),
        st.builds(ProposeChange, id=numbers, joint=st.just("leave"), now=now),
        st.builds(Persisted, ticket=numbers, index=numbers, term=numbers, now=now),
        st.builds(Applied, index=numbers, now=now),
        st.builds(SnapshotPersisted, index=numbers, term=numbers, now=now),
        st.builds(SnapshotFailed, index=numbers, peer=members, now=now),
        st.builds(ReadIndex, id=numbers, now=now),
        st.builds(TransferLeadership, target=members, now=now),
        st.builds(Campaign, now=now),
        st.builds(ForgetLeader, now=now),
        st.builds(Compact, index=numbers, size=numbers, digest=numbers, now=now),
        st.builds(Unreachable, peer=members, now=now),
        st.builds(LeaderConnectionClosed, now=now),
        st.builds(DiskStalled, stalled=st.booleans(), now=now),
    )


# The codec


@given(messages())
@settings(max_examples=effort(400), deadline=None)
def test_message_is_unchanged_by_encoding(message: Message) -> None:
    assert decode(encode(message)) == message


@given(events())
@settings(max_examples=effort(400), deadline=None)
def test_event_is_unchanged_by_encoding(event: Any) -> None:
    assert decode(encode(event)) == event


@given(st.lists(events(st.integers(1, 4), small), max_size=12))
@settings(max_examples=effort(150), deadline=None)
def test_update_is_unchanged_by_encoding(happenings: list[Any]) -> None:
    core = Raft(2, voters=[1, 2, 3], seed=1)
    for event in happenings:
        update = core.step(event)
        assert decode(encode(update)) == update


@given(st.one_of(messages(), events()), st.data())
@settings(max_examples=effort(600), deadline=None)
def test_damaged_bytes_are_refused_or_decode_to_another_value(thing: Any, data: Any) -> None:
    """Shortened, lengthened or changed bytes raise InvalidArgument, or are the exact encoding of another value."""
    raw = bytearray(encode(thing))
    how = data.draw(st.sampled_from(["cut", "longer", "flip", "replace"]))
    if how == "cut":
        raw = raw[: data.draw(st.integers(0, len(raw) - 1))]
    elif how == "longer":
        raw += data.draw(st.binary(min_size=1, max_size=9))
    elif how == "flip":
        at = data.draw(st.integers(0, len(raw) - 1))
        raw[at] ^= 1 << data.draw(st.integers(0, 7))
    else:
        at = data.draw(st.integers(0, len(raw) - 1))
        width = min(8, len(raw) - at)
        raw[at : at + width] = data.draw(st.sampled_from([LARGE, 0, 2**63, 2**32 - 1])).to_bytes(8, "little")[:width]
    try:
        other = decode(bytes(raw))
    except InvalidArgument:
        return
    assert how not in ("cut", "longer"), "missing or additional bytes were accepted"
    assert decode(encode(other)) == other


@given(st.binary(max_size=200))
@settings(max_examples=effort(400), deadline=None)
@example(b"")
def test_random_bytes_are_refused(noise: bytes) -> None:
    try:
        decode(noise)
    except InvalidArgument:
        return
    assert decode(encode(decode(noise))) == decode(noise)


def test_truncated_bytes_of_every_type_are_refused() -> None:
    for type in TYPES:
        entries = [Entry(6, 2, 0, b"abc")] if "entries" in TYPES[type] else None
        fields: dict[str, Any] = {"entries": entries} if entries else {}
        raw = encode(Message.make(type, group=3, sender=1, receiver=2, term=2, **fields))
        assert decode(raw).type == type
        for length in range(len(raw)):
            with pytest.raises(InvalidArgument):
                decode(raw[:length])


def test_unknown_version_is_refused_with_a_clear_message() -> None:
    raw = bytearray(encode(Message.make("TimeoutNow", sender=1, receiver=2, term=2)))
    seen = set()
    for at in range(min(4, len(raw))):
        changed = bytearray(raw)
        changed[at] = 0xEE
        with pytest.raises(InvalidArgument) as error:
            decode(bytes(changed))
        seen.add(str(error.value))
    assert any("version" in text for text in seen), seen


DECODE_WITH_LITTLE_MEMORY = """
import resource, sys
from quorate.errors import InvalidArgument
from quorate.raft import decode

with open("/proc/self/statm") as statm:
    limit = int(statm.read().split()[0]) * resource.getpagesize() + (256 << 20)
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
for data in sys.argv[1:]:
    try:
        decode(bytes.fromhex(data))
        print("decoded")
    except InvalidArgument:
        print("refused")
"""


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and a limit on the address space")
def test_huge_count_allocates_no_memory() -> None:
    """A short message that claims billions of entries is refused before memory is reserved for them.

    The decoder runs in a process with little address space, where a reservation would raise MemoryError.
    """
    entries = [Entry(1, 1, 0, b"x")] * 37
    raw = encode(Message.make("AppendEntries", sender=1, receiver=2, term=2, entries=entries))
    position = raw.index(len(entries))
    forged = [raw[:position] + varint(count) + raw[position + 1 :] for count in (37, 1 << 26, 1 << 32, 1 << 62)]
    arguments = [sys.executable, "-c", DECODE_WITH_LITTLE_MEMORY, *(data.hex() for data in forged)]
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=100, check=False)
    assert result.stdout.split() == ["decoded", "refused", "refused", "refused"], result.stderr


def test_codec_refuses_other_types() -> None:
    with pytest.raises((TypeError, InvalidArgument)):
        decode("text")  # type: ignore[arg-type]
    with pytest.raises((TypeError, InvalidArgument)):
        encode(object())


# Step


def cluster_with_leader() -> Cluster:
    cluster = Cluster(1, 2, 3)
    cluster.elect(1)
    cluster.propose(1, b"a")
    cluster.propose(1, b"b")
    cluster.settle()
    return cluster


def assert_refused(cluster: Cluster, id: int, reason: str | None = None, **message: Any) -> None:
    """Assert that a message is refused and counted, that no reply promises anything, and that the state is the same."""
    before = cluster[id].state
    update = cluster.receive(id, **{"type": "Heartbeat", "sender": 1, "term": before.term, **message})
    after = cluster[id].state
    for name in (
        "role",
        "term",
        "vote",
        "leader",
        "commit",
        "applied",
        "first_index",
        "last_index",
        "configuration",
        "persisted_index",
    ):
        assert getattr(after, name) == getattr(before, name), name
    assert sum(after.rejected.values()) == sum(before.rejected.values()) + 1
    if reason is not None:
        assert after.rejected[reason] == before.rejected.get(reason, 0) + 1
    assert (update.entries, update.hard_state, update.snapshot_chunk, update.apply) == ([], None, None, [])
    cluster.flying.clear()


@pytest.mark.parametrize("id", [1, 2])
@pytest.mark.parametrize("type", sorted(TYPES))
def test_message_of_another_group_is_refused(type: str, id: int) -> None:
    cluster = cluster_with_leader()
    assert_refused(cluster, id, type=type, sender=3, term=9, group=5)


@pytest.mark.parametrize("type", sorted(TYPES))
def test_message_for_another_server_is_refused(type: str) -> None:
    cluster = cluster_with_leader()
    before = cluster[2].state
    cluster.step(2, Receive(message=Message.make(type, sender=1, receiver=3, term=9), now=cluster.now))
    after = cluster[2].state
    assert (after.term, after.role, after.last_index) == (before.term, before.role, before.last_index)
    assert sum(after.rejected.values()) == sum(before.rejected.values()) + 1


@pytest.mark.parametrize(
    "type", ["AppendEntriesResponse", "HeartbeatResponse", "RequestVoteResponse", "InstallSnapshotResponse"]
)
def test_answer_of_an_unknown_server_is_refused(type: str) -> None:
    cluster = cluster_with_leader()
    fields = {"success": True} if "success" in TYPES[type] else {}
    assert_refused(cluster, 1, type=type, sender=9, **fields)


@pytest.mark.parametrize("type", sorted(TYPES))
def test_message_from_the_server_itself_or_without_a_sender_is_refused(type: str) -> None:
    cluster = cluster_with_leader()
    assert_refused(cluster, 2, type=type, sender=2)
    assert_refused(cluster, 2, type=type, sender=0)


def test_second_leader_of_a_term_is_refused() -> None:
    cluster = cluster_with_leader()
    for type in ("AppendEntries", "Heartbeat", "InstallSnapshot"):
        assert_refused(cluster, 1, type=type, sender=3)


@pytest.mark.parametrize(
    ("prev", "entries"),
    [
        ((3, 2), [(4, 1)]),
        ((3, 1), [(4, 0)]),
        ((3, 1), [(4, 9)]),
        ((3, 9), []),
        ((0, 1), []),
        ((3, 0), []),
        ((LARGE, 1), []),
        ((LARGE - 1, 1), [(LARGE, 1)]),
        ((LARGE, 1), [(0, 1)]),
    ],
    ids=str,
)
def test_impossible_append_is_refused(prev: tuple[int, int], entries: list[tuple[int, int]]) -> None:
    """The cases are decreasing terms, terms above that of the message, and indexes at the end of the range."""
    cluster = cluster_with_leader()
    before = cluster[2].state
    try:
        message = Message.make(
            "AppendEntries",
            sender=1,
            receiver=2,
            term=1,
            prev_log_index=prev[0],
            prev_log_term=prev[1],
            entries=[Entry(index, term, 0, b"x") for index, term in entries],
        )
    except InvalidArgument:
        return  # such a message cannot even be built
    cluster.step(2, Receive(message=message, now=cluster.now))
    after = cluster[2].state
    assert (after.last_index, after.commit, after.term) == (before.last_index, before.commit, before.term)
    assert not [reply for reply in cluster.take(sender=2) if reply.type == "AppendEntriesResponse" and reply.success]


def test_append_that_replaces_committed_entries_changes_nothing() -> None:
    cluster = cluster_with_leader()
    log = cluster[2].log
    cluster.receive(
        2,
        "AppendEntries",
        sender=3,
        term=2,
        prev_log_index=1,
        prev_log_term=1,
        entries=[Entry(2, 2, 0, b"other"), Entry(3, 2, 0, b"other")],
    )
    assert cluster[2].log == log


def test_acknowledgement_after_the_end_of_the_log_is_refused() -> None:
    cluster = cluster_with_leader()
    for index in (4, 10**6, LARGE):
        assert_refused(cluster, 1, type="AppendEntriesResponse", sender=2, success=True, match_index=index)


def test_refusal_of_an_entry_that_was_never_sent_is_ignored() -> None:
    """It would move nextIndex beyond the leader's log and break an invariant."""
    cluster = cluster_with_leader()
    for index in (3, 4, 100, LARGE):
        for hint in (0, 2, 100, LARGE):
            assert_refused(cluster, 1, type="AppendEntriesResponse", sender=2, reject_index=index, hint_index=hint)
    cluster.propose(1, b"c")
    cluster.settle()
    assert cluster[2].commands == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    "type",
    [
        "AppendEntriesResponse",
        "HeartbeatResponse",
        "InstallSnapshotResponse",
        "RequestVoteResponse",
        "ForwardProposal",
        "ForwardRead",
        "ForwardProposalResponse",
        "ForwardReadResponse",
        "TimeoutNow",
    ],
)
def test_unknown_server_of_a_later_term_deposes_no_leader(type: str) -> None:
    """Only messages of a leader or candidate may come from a server that is not in this configuration yet."""
    cluster = cluster_with_leader()
    fields: dict[str, Any] = {"entries": [Entry(1, 1, 0, b"x")]} if type == "ForwardProposal" else {}
    for id in (1, 2):
        assert_refused(cluster, id, type=type, sender=9, term=7, **fields)


def test_leader_that_contradicts_committed_entries_is_refused() -> None:
    """Such a leader cannot exist (leader completeness), and its entries would make terms decrease."""
    cluster = Cluster(1, 2, 3, logs={id: [1, 4, 4, 4] for id in (1, 2, 3)})
    cluster.elect(1)
    log = cluster[2].log
    assert [term for _, term in log] == [1, 4, 4, 4, 5]
    for terms in ([2, 2, 2, 2, 2], [4, 4, 4, 4, 4], [4, 4, 6, 6, 6]):
        entries = [Entry(index, term, 0, b"x") for index, term in enumerate(terms, 2)]
        assert_refused(
            cluster, 2, type="AppendEntries", term=5, prev_log_index=1, prev_log_term=1, entries=entries
        )  # fmt: skip
    assert cluster[2].log == log


def test_invalid_configuration_entry_is_refused() -> None:
    cluster = cluster_with_leader()
    before = cluster[2].state
    try:
        cluster.receive(
            2,
            "AppendEntries",
            sender=1,
            term=1,
            prev_log_index=3,
            prev_log_term=1,
            entries=[Entry(4, 1, 2, b"not one")],
        )
    except InvalidArgument:
        return
    after = cluster[2].state
    assert after.configuration == before.configuration
    assert after.last_index == before.last_index
    assert sum(after.rejected.values()) == sum(before.rejected.values()) + 1


def test_reports_of_unknown_work_are_refused() -> None:
    cluster = cluster_with_leader()
    for event in (
        Applied(index=99, now=cluster.now),
        Applied(index=0, now=cluster.now),
        Persisted(ticket=0, index=0, term=0, now=cluster.now),
        Persisted(ticket=LARGE, index=3, term=1, now=cluster.now),
        SnapshotPersisted(index=9, term=1, now=cluster.now),
        SnapshotFailed(index=9, now=cluster.now),
        Compact(index=99, size=1, now=cluster.now),
        Compact(index=0, size=1, now=cluster.now),
    ):
        before = cluster[2].state
        cluster.step(2, event)
        after = cluster[2].state
        assert after._replace(rejected={}, deadline=0) == before._replace(rejected={}, deadline=0), event
        assert sum(after.rejected.values()) == sum(before.rejected.values()) + 1, event


def test_other_objects_are_not_accepted_as_events() -> None:
    cluster = cluster_with_leader()
    for wrong in (None, 7, "Tick", Message.make("TimeoutNow", sender=1, receiver=2, term=1)):
        with pytest.raises((TypeError, InvalidArgument)):
            cluster[2].core.step(wrong)
    cluster.settle()


@given(st.lists(messages(st.integers(0, 4), st.one_of(small, u64)), max_size=25), st.integers(1, 3))
@settings(max_examples=effort(250), deadline=None)
def test_random_messages_never_undo_committed_entries(mail: list[Message], victim: int) -> None:
    """A member that gets random messages neither crashes nor breaks an invariant, and keeps its committed entries.

    The forged messages may carry the id of a member, so the group may lose its leader, but no committed entry changes.
    """
    cluster = cluster_with_leader()
    core = cluster[victim].core
    committed = core.log.entries(1, core.commit + 1)
    for message in mail:
        core.step(Receive(message=message, now=cluster.now))
        assert core.commit >= len(committed)
    state = core.state()
    assert not state.failed
    if state.first_index == 1:
        assert core.log.entries(1, len(committed) + 1) == committed
    assert state.applied <= state.commit <= state.last_index


@given(st.lists(events(st.integers(0, 4), st.one_of(small, u64)), max_size=40), st.integers(1, 3))
@settings(max_examples=effort(250), deadline=None)
def test_random_events_never_break_an_invariant(happenings: list[Any], victim: int) -> None:
    cluster = cluster_with_leader()
    core = cluster[victim].core
    for event in happenings:
        core.step(event)
    state = core.state()
    assert not state.failed
    assert state.applied <= state.commit <= state.last_index
    assert state.persisted_index <= state.last_index


@given(
    st.lists(
        st.tuples(messages(st.sampled_from([0, 1, 2, 3, 8, 9]), st.one_of(small, u64)), st.integers(1, 3)), max_size=20
    ),
    st.integers(0, 2**32),
)
@settings(max_examples=effort(120), deadline=None)
def test_messages_of_unknown_servers_do_not_harm_a_cluster(mail: list[tuple[Message, int]], seed: int) -> None:
    """All servers get messages of unknown servers and other groups. Their logs stay equal, and the group continues."""
    cluster = Cluster(1, 2, 3, seed=seed)
    cluster.elect(1)
    for number, (message, receiver) in enumerate(mail):
        if message.group == 0 and (message.sender in (1, 2, 3) or message.type in MAY_BE_UNKNOWN):
            continue
        cluster.step(receiver, Receive(message=message, now=cluster.now))
        if number % 3 == 0 and cluster.leader:
            cluster.propose(cluster.leader, b"%d" % number)
            cluster.deliver()
    if not cluster.leader:
        cluster.elect(2)
    result = cluster.propose(cluster.leader, b"last")
    if result.status == "transferring":
        return
    for _ in range(4):
        cluster.settle()
    assert {tuple(cluster[id].commands) for id in (1, 2, 3)} == {tuple(cluster[cluster.leader].commands)}
    assert cluster[1].commands[-1] == b"last"
