"""A leader keeps a tail of its log in memory, and fetches older entries. Voters take turns for snapshots."""

import pytest

from quorate.errors import Compacted
from quorate.raft import (
    Applied,
    Campaign,
    Compact,
    Fetched,
    Persisted,
    Propose,
    Raft,
    RaftConfig,
    Receive,
    Tick,
    decode,
    encode,
)


class Group:
    """Three cores with instant disks, of which the first leads. Fetches wait until the test answers them."""

    def __init__(self, **settings):
        config = RaftConfig(**{"compaction_tail": 5, **settings})
        self.cores = {
            id: Raft(id, voters=[1, 2, 3], seed=id, config=config, history=b"", evict=True) for id in (1, 2, 3)
        }
        self.leader = self.cores[1]
        self.disks = {id: {} for id in self.cores}
        self.fetches, self.snapshots, self.away, self.now = [], [], set(), 0
        self.step(1, Campaign(now=0))
        self.beat()

    def step(self, id, event):
        events = [(id, event)]
        for id, event in events:
            update = self.cores[id].step(event)
            assert (decode(encode(event)), decode(encode(update))) == (event, update)
            self.disks[id] |= {entry.index: entry for entry in update.entries}
            self.fetches += update.fetches
            if update.ticket:
                last = update.entries[-1][:2] if update.entries else (0, 0)
                events.append((id, Persisted(update.ticket, *last, now=self.now)))
            if update.apply:
                events.append((id, Applied(update.apply[-1].index, now=self.now)))
            for message in update.messages + update.messages_after_persistence:
                if message.type == "InstallSnapshot":
                    self.snapshots.append(message)
                elif message.receiver not in self.away:
                    events.append((message.receiver, Receive(message, now=self.now)))

    def beat(self, count=1):
        for _ in range(count):
            self.now += 50_000
            self.step(1, Tick(self.now))

    def propose(self, count, size=10):
        for _ in range(count):
            self.step(1, Propose(bytes(size), now=self.now))

    def let_third_miss(self, count):
        self.away = {3}
        self.beat(10)
        self.propose(count)
        self.away = set()
        self.beat()

    def answer(self, fetch, count=None):
        entries = [self.disks[1][index] for index in range(fetch.first_index, fetch.last_index + 1)]
        self.step(1, Fetched(fetch.id, fetch.peer, entries[:count], now=self.now))


@pytest.mark.parametrize(("size", "kept"), [(10, 5), (400, 2), (5000, 1)])
def test_tail_is_bounded_by_entries_and_by_bytes(size, kept):
    group = Group(compaction_tail_bytes=1000)
    group.propose(600, size)
    for core in group.cores.values():
        log = core.log
        assert (log.last_index - log.evicted_index, log.payload_bytes) == (kept, kept * size)
        assert (log.first_index, log.term(1), log.term(300)) == (1, 1, 1)
        with pytest.raises(Compacted, match="only on disk"):
            log.entries(300, 301)


def test_tail_is_shorter_when_every_peer_was_sent_its_entries():
    group = Group(compaction_tail=100, max_inflight_bytes=2 << 20)
    group.propose(6, 1 << 20)
    assert [core.log.payload_bytes >> 20 for core in group.cores.values()] == [4, 4, 4]
    group.away = {3}
    group.propose(9, 1 << 20)  # only two of them are sent to the third
    assert [core.log.payload_bytes >> 20 for core in group.cores.values()] == [7, 4, 4]


def test_follower_catches_up_from_the_disk():
    group = Group()
    group.let_third_miss(100)
    for _ in range(40):
        assert len(group.fetches) <= 1
        group.propose(3)
        if group.fetches:
            group.answer(group.fetches.pop(), count=7)
    assert group.fetches == []
    assert group.disks[3] == group.disks[1]
    assert group.snapshots == []


def test_fetches_grow_with_the_log():
    group = Group(max_message_bytes=100)
    group.let_third_miss(100)
    group.answer(group.fetches.pop(), count=2)
    assert group.fetches[0].max_bytes == 100
    group.propose(50)
    group.answer(group.fetches.pop(), count=2)
    assert group.fetches[0].max_bytes == 100 + 2 * 500


@pytest.mark.parametrize("damage", ["unreadable", "replaced"])
def test_follower_gets_a_snapshot_if_its_entries_cannot_be_read(damage):
    group = Group()
    group.let_third_miss(100)
    group.disks[1][1] = group.disks[1][1]._replace(term=2)
    count = 0 if damage == "unreadable" else None
    group.answer(group.fetches.pop(), count)
    assert (group.fetches, group.snapshots) == ([], [])
    group.step(1, Compact(90, 1000, base=0, now=group.now))
    group.beat()
    group.answer(group.fetches.pop(), count)
    assert [message.snapshot_index for message in group.snapshots] == [90]
    assert group.cores[3].log.last_index == 1


def test_repeated_answer_is_ignored():
    group = Group()
    group.let_third_miss(100)
    first = group.fetches.pop()
    group.answer(first, count=10)
    group.answer(first, count=20)
    assert (len(group.fetches), group.cores[3].log.last_index) == (1, 10)


def test_only_an_active_peer_holds_the_base_back():
    group = Group()
    group.let_third_miss(100)
    group.answer(group.fetches.pop(), count=10)
    assert group.leader.base_for_peers == 10
    group.away = {3}
    group.beat(10)
    assert group.leader.base_for_peers == 101


def test_peer_that_gets_a_snapshot_keeps_the_entries_after_it():
    group = Group()
    group.away = {3}
    group.propose(100)
    group.step(1, Compact(50, 1000, base=50, now=group.now))
    group.away = set()
    group.beat(2)
    assert [message.snapshot_index for message in group.snapshots] == [50]
    group.step(1, Compact(101, 1000, base=group.leader.base_for_peers, now=group.now))
    assert group.leader.log.first_index == 51


def test_voters_take_turns_for_snapshots():
    group = Group()
    waiting, order = {1, 2, 3}, []
    for _ in range(12):
        holders = [id for id, core in group.cores.items() if core.take_turn(id in waiting) and id in waiting]
        assert len(holders) <= 1
        if holders and order[-1:] == holders:
            waiting -= set(holders)
        order += holders
        group.beat()
    assert order == [1, 1, 2, 2, 3, 3]


def test_turn_of_a_silent_voter_ends():
    group = Group()
    group.cores[3].take_turn(True)
    group.beat(2)
    assert group.cores[3].take_turn(True)
    assert not group.leader.take_turn(True)
    group.away = {3}
    group.beat(10)
    assert group.leader.take_turn(True)
