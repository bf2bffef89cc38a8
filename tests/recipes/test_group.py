"""Groups list their present members, and a watch reports every join, change and leave."""

from __future__ import annotations

import asyncio
import random
import threading
from typing import Any

import pytest

import quorate
import quorate.aio
from node.clusters import until
from quorate import Indeterminate, InvalidArgument, Rejected, SessionLost
from quorate.recipes import registration
from quorate.recipes.names import Name
from quorate.store import commands
from recipes.waiting import end_session


def names(group: Any) -> list[str]:
    return [member.name for member in group.members()]


def test_members_join_change_and_leave(client: Any) -> None:
    workers = client.group("workers")
    assert workers.members() == []
    first = workers.join("w2", b"data", weight=2.0, zone="east")
    second = workers.join("w1")
    assert first.held
    assert [(member.name, member.data, member.weight, member.zone) for member in workers.members()] == [
        ("w1", b"", 1.0, None),
        ("w2", b"data", 2.0, "east"),
    ]
    first.update(b"new", zone=None)
    second.update(weight=0.5)
    w1, w2 = workers.members()
    assert (w2.data, w2.weight, w2.zone, first.data, first.zone) == (b"new", 2.0, None, b"new", None)
    assert w2.joined < w1.joined < w2.changed < w1.changed
    first.leave()
    first.leave()
    assert not first.held
    assert "it has left" in repr(first)
    with pytest.raises(Rejected, match="not a member"):
        first.update(b"more")
    assert names(workers) == ["w1"]
    with second:
        assert "since revision" in repr(second)
    assert names(workers) == []


def test_name_of_a_member_cannot_be_used_twice(one_node: quorate.Node, threads: quorate.Client) -> None:
    workers = threads.group("workers")
    with one_node.client() as other:
        theirs = other.namespace(threads._core.prefix).group("workers")
        membership = theirs.join("w1")
        (member,) = workers.members()
        with pytest.raises(
            Rejected, match=f"'w1' is a member of the group 'workers' already: of session {member.session} "
        ):
            workers.join("w1")
        with pytest.raises(Rejected, match="already"):
            theirs.join("w1")
        membership.leave()
        workers.join("w1")
    assert names(workers) == ["w1"]


def test_closed_client_leaves_its_groups(one_node: quorate.Node, threads: quorate.Client) -> None:
    workers = threads.group("workers")
    with one_node.client() as other:
        joined = other.namespace(threads._core.prefix).group("workers").join("w1")
        assert names(workers) == ["w1"]
    assert names(workers) == []
    assert not joined.held


def test_member_rejoins_after_its_session_was_lost(client: Any) -> None:
    workers = client.group("workers")
    lost: list[str] = []
    member = workers.join("w1", b"data", on_lost=lost.append, lease=3.0)
    before = workers.members()[0]
    end_session(client, 3.0)
    assert until(lambda: [member.session for member in workers.members()] not in ([], [before.session]), 30)
    assert until(lambda: member.held, 30)
    assert workers.members()[0].data == b"data"
    member.update(b"later")
    assert workers.members()[0].data == b"later"
    member.leave()
    assert workers.members() == []
    assert not lost


def test_uncertain_attempt_to_rejoin_does_not_undo_the_next_one(threads: quorate.Client, monkeypatch: Any) -> None:
    workers = threads.group("workers")
    member = workers.join("w1", lease=3.0)
    write, take_back, answers, delayed = Name.write, registration.take_back, [], []

    def lose_first_answer(*arguments: Any) -> Any:
        answers.append(outcome := (yield from write(*arguments)))
        if len(answers) == 1:
            raise Indeterminate("the answer was lost")
        return outcome

    monkeypatch.setattr(Name, "write", lose_first_answer)
    monkeypatch.setattr(registration, "take_back", lambda *arguments: delayed.append(arguments))
    end_session(threads, 3.0)
    assert until(lambda: len(answers) > 1 and member.held, 30)
    for arguments in delayed:
        take_back(*arguments)
    member.update(b"later")  # in the same session, so it comes after those
    assert names(workers) == ["w1"]


def test_member_without_rejoin_stays_away_after_a_loss(client: Any) -> None:
    workers = client.group("workers")
    lost: list[str] = []
    member = workers.join("w1", rejoin=False, on_lost=lost.append, lease=2.5)
    end_session(client, 2.5)
    assert until(lambda: lost, 30)
    assert not member.held
    assert lost[0] in repr(member)
    with pytest.raises((Rejected, SessionLost)):
        member.update(b"more")
    assert workers.members() == []
    member.leave()


def test_member_whose_name_was_taken_meanwhile_is_lost(one_node: quorate.Node, threads: quorate.Client) -> None:
    workers = threads.group("workers")
    lost: list[str] = []
    member = workers.join("w1", on_lost=lost.append, lease=3.0)
    session = threads.session(ttl=30)
    # One log entry gives the name to another session, so the member has no chance to rejoin.
    threads.put(".quorate/group/workers/m/w1", b"by hand", session=session)
    end_session(threads, 3.0)
    assert until(lambda: lost, 30)
    assert "is a member of the group 'workers' already" in lost[0]
    assert not member.held
    (other,) = workers.members()
    assert (other.session, other.data, other.weight) == (session.id, b"by hand", 1.0)
    with pytest.raises(Rejected):
        member.update(b"more")


@pytest.mark.every_change
def test_watch_starts_with_the_present_members(client: Any) -> None:
    workers = client.group("workers")
    first = workers.join("w1", b"1")
    with workers.watch() as watch:
        change = watch.next(20)
        assert (change.kind, change.member.name, change.member.data) == ("joined", "w1", b"1")
        second = workers.join("w2")
        first.update(b"2")
        second.leave()
        events = [watch.next(20) for _ in range(3)]
        assert [(event.kind, event.member.name) for event in events] == [
            ("joined", "w2"),
            ("changed", "w1"),
            ("left", "w2"),
        ]
        assert events[1].member.data == b"2"
        assert events[0].revision < events[1].revision < events[2].revision
        assert watch.next(0.05) is None
    assert watch.next(1) is None
    assert list(watch) == []
    assert "closed" in repr(watch)


def test_watch_can_be_polled_without_waiting(client: Any) -> None:
    with client.group("workers").watch() as watch:
        assert watch.next(0) is None
        with client.group("workers").join("w1"):
            assert until(lambda: watch.next(0), 20)


def test_watch_can_be_closed_while_it_waits(client: Any) -> None:
    watch = client.group("workers").watch()
    results: list[Any] = []
    thread = threading.Thread(target=lambda: results.extend(watch))
    thread.start()
    client.group("workers").join("w1")
    assert until(lambda: results, 20)
    watch.close()
    thread.join(30)
    assert not thread.is_alive()


@pytest.mark.native
def test_watch_compares_members_after_its_history_was_compacted(threads: quorate.Client) -> None:
    workers = threads.group("workers")
    stays, goes, changes = (workers.join(name) for name in ("stays", "goes", "changes"))
    again = workers.join("again")
    with workers.watch() as watch:
        assert {change.member.name for _ in range(4) if (change := watch.next(20))} == {
            "stays",
            "goes",
            "changes",
            "again",
        }
        goes.leave()
        changes.update(b"new")
        again.leave()
        workers.join("again")
        workers.join("comes")
        last = threads.put("k", b"")
        threads._core.backend._engine().propose(commands.compact_history(last), 20.0).wait()
        events = [watch.next(20) for _ in range(5)]
        kinds = sorted((event.kind, event.member.name) for event in events if event)
        assert kinds == [
            ("changed", "changes"),
            ("joined", "again"),
            ("joined", "comes"),
            ("left", "again"),
            ("left", "goes"),
        ]
        assert watch.next(0.05) is None
    assert stays.held


def test_invalid_arguments_are_refused(client: Any) -> None:
    for name in ("", "n" * 513):
        with pytest.raises(InvalidArgument, match="expected 1 to 512"):
            client.group(name)
    group = client.group("g")
    for wrong in (
        lambda: group.join(""),
        lambda: group.join("n" * 256),
        lambda: group.join(b"bytes"),
        lambda: group.join("m", "text"),
        lambda: group.join("m", weight=0),
        lambda: group.join("m", weight="heavy"),
        lambda: group.join("m", zone=7),
        lambda: group.join("m", lease=0),
        lambda: group.join("m", timeout=-1),
    ):
        with pytest.raises(InvalidArgument):
            wrong()
    assert client.count() == 0
    with pytest.raises(quorate.LimitExceeded, match="choose a longer lease"):
        group.join("m", lease=0.1)
    member = group.join("m")
    with pytest.raises(InvalidArgument):
        member.update("text")
    with pytest.raises(InvalidArgument):
        member.update(weight=-1)
    member.leave()
    client.counter("taken").increment()
    other_kind = client.group("taken")
    for use in (lambda: other_kind.join("m"), lambda: other_kind.members(), lambda: other_kind.watch().next(1)):
        with pytest.raises(Rejected, match="'taken' is a counter, not a group"):
            use()


def test_cancelled_joins_leave_no_member(one_node: quorate.Node) -> None:
    generator = random.Random(9)

    async def body() -> None:
        async with quorate.aio.Client(one_node.client()._core) as whole:
            group = whole.namespace("cancelled-group/").group("g")
            for _ in range(60):
                task = asyncio.ensure_future(group.join("m")._open())
                await asyncio.sleep(generator.choice((0, 0.0003, 0.001)))
                task.cancel()
                await asyncio.wait([task])
                if not task.cancelled():
                    if isinstance(task.exception(), Rejected):
                        continue  # the previous member is still leaving
                    await task.result().leave()
            await whole.put("cancelled-group", b"")  # comes after all earlier commands of the session
            for _ in range(2000):
                if not await group.members():
                    break
                await asyncio.sleep(0.01)
            assert await group.members() == []
            async with group.join("m") as member:
                assert member.held
                async with group.watch() as watch:
                    change = await watch.next(20)
                    assert change is not None
                    assert change.kind == "joined"
            assert await group.members() == []

    asyncio.run(body())


def test_interrupted_calls_leave_no_member_party_or_item(threads: quorate.Client) -> None:
    workers = threads.group("workers")
    whole = workers._runner

    class Interrupted:
        """Run a flow to its end, and raise KeyboardInterrupt afterwards."""

        def run(self, flow: Any) -> None:
            whole.run(flow)
            raise KeyboardInterrupt

        notify = whole.notify
        can_await = False

    workers._runner = Interrupted()  # type: ignore[assignment]
    with pytest.raises(KeyboardInterrupt):
        workers.join("w1")
    workers._runner = whole
    assert until(lambda: workers.members() == [], 20)
    party = threads.double_barrier("d", 1)
    party._runner = Interrupted()  # type: ignore[assignment]
    with pytest.raises(KeyboardInterrupt):
        party.enter()
    party._runner = whole
    assert not party.inside
    assert until(lambda: threads.count(prefix=".quorate/double_barrier/d/a/") == 0, 20)
    jobs = threads.queue("jobs")
    jobs.put(b"1")
    jobs._runner = Interrupted()  # type: ignore[assignment]
    with pytest.raises(KeyboardInterrupt):
        jobs.get()
    jobs._runner = whole
    item = jobs.get(20)
    assert item is not None
    item.ack()


def test_member_leaves_with_the_session_it_joined_in(client: Any) -> None:
    workers = client.group("workers")
    with client.session(ttl=30) as session:
        membership = workers.join("w1", b"data", session=session)
        (member,) = workers.members()
        assert (member.name, member.session) == ("w1", session.id)
        assert membership.held
    assert names(workers) == []
    until(lambda: not membership.held)
    with pytest.raises(SessionLost):
        workers.join("w1", session=session)
