"""Keys with a time to live in the store, and the leader's timers for them. test_against_model.py generates them too."""

import random

import pytest

from quorate.errors import InvalidArgument, NodeFailed
from quorate.store import Store, commands
from quorate.store._store import KeyDeadlines
from quorate.store.views import Limit, Status
from store.driver import Driver


def at_version(version):
    log = Driver()
    log.ok(commands.set_version(version))
    return log


@pytest.fixture
def log():
    return at_version(5)


def test_key_is_due_once_and_not_early(log):
    deadlines = KeyDeadlines(log.store)
    puts = [commands.do_put("long", "", ttl_ms=10**12), commands.do_put("short", "", ttl_ms=100)]
    revision = log.ok(commands.transaction([], puts)).revision
    deadlines.update(1000)
    deadlines.update(1050)
    assert [deadlines.due(now) for now in (1099, 1100, 10**12 + 999)] == [[], [(revision, 100)], []]
    assert deadlines.due(10**12 + 1000) == [(revision, 10**12)]


@pytest.mark.parametrize(
    "write", [commands.put("k", "1", ttl_ms=100), commands.put("k", "1"), commands.increment("k")], ids=range(3)
)
def test_proposed_expiry_spares_a_key_that_was_written_meanwhile(log, write):
    puts = [commands.do_put(key, "0", ttl_ms=100) for key in ("k", "other")]
    revision = log.ok(commands.transaction([], puts)).revision
    log.ok(write)
    assert log.ok(commands.expire_keys([(revision, 100)])).number == 1
    assert (log.value("k"), log.value("other")) == (b"1", None)


def test_new_leader_gives_restored_keys_their_full_time_in_bounded_steps(log):
    for batch in range(50):
        log.ok(commands.transaction([], [commands.do_put(f"{batch}/{i}", "", ttl_ms=7 + i % 2) for i in range(100)]))
    log = Driver(Store.restore([log.saved()]))
    deadlines = KeyDeadlines(log.store)
    assert [deadlines.update(500) for _ in range(3)] == [True, True, False]
    assert deadlines.due(506) == []
    deleted = [log.ok(commands.expire_keys(due)).number for due in iter(lambda: deadlines.due(508), [])]
    assert deleted == [1050] * 4 + [800]
    assert log.store.figures()["bytes"] == 0


def test_timers_stay_bounded_while_a_key_is_renewed(log):
    deadlines = KeyDeadlines(log.store)
    once = log.ok(commands.put("once", "", ttl_ms=10**6)).revision
    for now in range(5000):
        log.ok(commands.put("renewed", "", ttl_ms=10**6))
        deadlines.update(now)
        assert len(deadlines) < 1100
    assert deadlines.due(10**6) == [(once, 10**6)]
    assert deadlines.due(10**6 + 4998) == []
    assert deadlines.due(10**6 + 4999) == [(log.index, 10**6)]


def test_other_keys_take_the_same_room_as_in_version_4(log):
    old = at_version(4)
    log.ok(commands.put("k", "value", ttl_ms=1))
    for driver in (old, log):
        driver.ok(commands.put("k", "value"))
    assert log.store.figures()["bytes"] == old.store.figures()["bytes"] == 56 + len("kvalue")
    assert len(log.saved()) == len(old.saved())


def test_time_to_live_counts_exactly_toward_the_size_of_the_store(log):
    log.ok(commands.set_limits({Limit.STORE_BYTES: 1024}))
    refused = log.do(commands.put("k", bytes(887), ttl_ms=1))
    assert (refused.status, refused.number) == (Status.LIMIT, Limit.STORE_BYTES)
    for _ in range(2):  # a full store accepts the renewal
        log.ok(commands.put("k", bytes(886), ttl_ms=1))
    assert log.store.figures()["bytes"] == 1024


def test_earlier_program_refuses_a_snapshot_with_advice(log):
    with pytest.raises(NodeFailed, match="install the version that wrote"):
        Store.restore([log.saved()], known_version=4)


@pytest.mark.parametrize(
    "first", [commands.put("k", "1", ttl_ms=100), commands.increment("k", ttl_ms=100)], ids=range(2)
)
def test_increment_keeps_the_deadline_also_in_a_snapshot(first):
    log = at_version(6)
    revision = log.ok(first).revision
    log.ok(commands.increment("k", ttl_ms=999))
    log = Driver(Store.restore([log.saved()]))
    log.ok(commands.transaction([], [commands.do_increment("k", ttl_ms=1)]))
    assert log.value("k") == b"3"
    assert log.ok(commands.expire_keys([(revision, 100)])).number == 1
    assert log.store.figures()["bytes"] == 0


def test_ages_stay_small_however_long_keys_are_written(log):
    deadlines = KeyDeadlines(log.store)
    gaps = [int(1.002**step) for step in range(10_700)]  # dense at every age, and 30 years in all
    now = 0
    for gap in reversed(gaps):
        now += gap
        log.ok(commands.put("k", "", ttl_ms=10**12))
        deadlines.update(now)
    assert 1000 < len(deadlines.ages(now)) // 16 < 2200


@pytest.mark.parametrize("seed", range(10))
def test_keys_expire_on_time_while_members_restart_and_lose_their_disks(log, seed):
    """Each run of a member has a clock of its own. Every step begins a term, with its exchange of ages."""
    rng = random.Random(seed)
    members, clocks = [KeyDeadlines(log.store) for _ in range(3)], [1, 10**6, 10**13]
    now, living, expired = 0, {}, 0
    for step in range(600):
        passed = int(10 ** rng.uniform(0, 4))
        now, clocks = now + passed, [clock + passed for clock in clocks]
        ttl = int(10 ** rng.uniform(1, 6))
        living[log.ok(commands.put(str(step), "", ttl_ms=ttl)).revision, ttl] = now
        leader, other, down = rng.sample(range(3), 3)
        members[other].update(clocks[other])
        for asker, asked in ((other, down), (other, leader), (down, other)):
            members[asker].adopt(members[asked].ages(clocks[asked]), clocks[asker])
        note = rng.choice([b"", members[leader].ages(max(clocks[leader] - passed, 0))])
        members[leader], clocks[leader] = KeyDeadlines(log.store), rng.choice([1, 10**13])
        for ages in (note, members[other].ages(clocks[other])):
            members[leader].adopt(ages, clocks[leader])
            members[leader].update(clocks[leader])
        for cohort in members[leader].due(clocks[leader]):
            assert now - living.pop(cohort) >= cohort[1], "early"
            expired += log.ok(commands.expire_keys([cohort])).number
        assert all(now - written <= ttl * 1.021 + 20 for (_, ttl), written in living.items()), "late"
    assert expired > 400


def test_invalid_times_to_live_are_malformed():
    assert "lives for" in commands.validate(commands.put("k", "", ttl_ms=1)[:-8] + bytes(8))
    transaction = commands.transaction([], [], [commands.do_put("k", "", ttl_ms=1)])
    assert "flags" in commands.validate(transaction[:2] + b"\0" + transaction[3:])
    assert not commands.has_ttl(commands.transaction([commands.compare("k", "version", "<", 1)], []))
    for build in (
        lambda: commands.put("k", "", ttl_ms=10**12 + 1),
        lambda: commands.put("k", "", ttl_ms=1, session=1, owned=True),
        lambda: commands.transaction([], [commands.do_put("k", "", ttl_ms=1, owned=True)], session=1),
        lambda: commands.increment("k", ttl_ms=1, session=1, owned=True),
        lambda: commands.expire_keys([]),
        lambda: commands.expire_keys([(1, 1)] * 1025),
    ):
        with pytest.raises(InvalidArgument):
            build()
