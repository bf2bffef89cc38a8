"""The basis of recipes that are made of keys: definitions of names, and the withdrawal of unfinished changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import quorate
from quorate.errors import Overloaded, Rejected, SessionLost
from quorate.recipes.names import THIS_SESSION, Name, take_back
from quorate.store import commands
from quorate.testing.flows import FlowRig


def test_definition_is_written_once_and_compared_later() -> None:
    with FlowRig() as rig:
        a, b = rig.client("a", prefix=b"app/"), rig.client("b", prefix=b"app/")
        counter = Name(a, "counter", "n")
        put = [commands.do_put(counter.key(b"k"), b"v")]
        # Both clients find no definition, so the first try of both fails.
        tasks = [rig.spawn(Name(client, "counter", "n").write([], put, 5.0), client) for client in (a, b)]
        rig.drive(lambda: all(task.done for task in tasks))
        assert all(task.value.succeeded for task in tasks)
        assert rig.store.reader.value(b"app/.quorate/names/n") == b"counter"
        never = [commands.compare(counter.key(b"k"), "version", "==", 77)]
        assert not rig.run(counter.write(never, put, 5.0), a).succeeded
        with pytest.raises(Rejected, match="'n' is a counter, not a barrier of 3 parties"):
            rig.run(Name(b, "barrier", "n", "3").write([], put, 5.0), b)
        rig.apply(commands.put(b"app/.quorate/names/n", b"tomorrow 7"))
        with pytest.raises(Rejected, match=r"used for something else \(tomorrow 7\), not a counter"):
            rig.run(counter.check(5.0), a)
        # A write whose condition fails defines no name.
        other = Name(a, "queue", "other")
        assert not rig.run(other.write(never, put, 5.0), a).succeeded
        assert rig.store.reader.value(b"app/.quorate/names/other") is None


@pytest.mark.parametrize("times", [1, 3])
def test_withdrawal_is_repeated_while_the_queue_is_full(times: int) -> None:
    with FlowRig() as rig:
        client = rig.client()
        session: Any = client.backend.pooled(10.0)
        rig.run(client.backend.write(commands.put("k", b"v", session=THIS_SESSION, owned=True), 5.0, session), client)
        submit, left = session.submit, [times]

        def full(command: bytes, timeout: float) -> Any:
            if left[0]:
                left[0] -= 1
                raise Overloaded("no room")
            return submit(command, timeout)

        session.submit = full
        take_back(client, session, [], [commands.do_delete(b"k")])
        assert rig.store.reader.value("k") == b"v"
        rig.drive(lambda: rig.store.reader.value("k") is None, 10.0)
        session.lose("for a test")
        take_back(client, session, [], [commands.do_delete(b"k")])  # its session is over, and its keys are gone


def test_withdrawal_ends_with_the_session() -> None:
    with FlowRig() as rig:
        client = rig.client()
        session: Any = client.backend.pooled(10.0)
        answers: list[Any] = [Overloaded("no room"), SessionLost("it is over")]

        def refuse(command: bytes, timeout: float) -> Any:
            raise answers.pop(0)

        session.submit = refuse
        take_back(client, session, [], [commands.do_delete(b"k")])
        rig.drive(lambda: not answers, 10.0)
        rig.settle()
        assert all(task.done for task in rig.tasks), "the withdrawal is still being retried"


USES: dict[str, Callable[[quorate.Client], Any]] = {
    "counter/n/value": lambda client: client.counter("n").get(),
    "barrier/n/state": lambda client: client.barrier("n", 1).wait(5.0),
    "double_barrier/n/state": lambda client: client.double_barrier("n", 1).enter(5.0),
    "queue/n/o/once": lambda client: client.queue("n").put(b"item", once="once"),
}


@pytest.mark.parametrize("value", [b"", b"\xff written by hand", b"9" * 5000 + b" x", b"in"])
@pytest.mark.parametrize("key", USES)
def test_key_written_by_another_program_is_named_in_the_error(threads: quorate.Client, key: str, value: bytes) -> None:
    threads.put(f".quorate/{key}", value)
    with pytest.raises(Rejected, match=f"its key b'.quorate/{key}' holds"):
        USES[key](threads)
    threads.delete(f".quorate/{key}")
    USES[key](threads)


def test_queue_deletes_foreign_keys_among_its_expired_ones(threads: quorate.Client) -> None:
    threads.put(".quorate/queue/n/e/by-hand", b"\xff")
    assert threads.queue("n").put(b"item", once="once")
    assert threads.get(".quorate/queue/n/e/by-hand") is None
