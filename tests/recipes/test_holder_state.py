"""The state of a sticky lock's holder changes atomically, in every thread."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable

import pytest

from quorate.recipes._grant import STATES, HolderState


def test_every_state_transition() -> None:
    transitions: dict[str, Callable[[HolderState], object]] = {
        "take": lambda state: state.take(1), "rest": lambda state: state.rest(1), "leave": lambda state: state.leave(1),
        "recall": HolderState.recall, "lose": HolderState.lose,
    }  # fmt: skip
    given_up = "given up"
    #           take                  rest                  leave                 recall                lose
    expected = {
        "taken": [(False, "taken"), (True, "idle"), ("idle", "idle"), (False, "recalled"), (True, "lost")],
        "idle": [(True, "taken"), (False, "idle"), ("not taken", "idle"), (True, given_up), (False, "lost")],
        "recalled": [
            (False, "recalled"),
            (False, "recalled"),
            (given_up, given_up),
            (False, "recalled"),
            (True, "lost"),
        ],
        "given up": [
            (False, given_up),
            (False, given_up),
            ("not taken", given_up),
            (False, given_up),
            (False, given_up),
        ],
        "lost": [(False, "lost"), (False, "lost"), ("lost", "lost"), (False, "lost"), (False, "lost")],
    }
    assert tuple(expected) == STATES

    def state_in(state: str) -> HolderState:
        holder = HolderState(lambda: True, 1)
        if state in ("idle", "given up"):
            holder.leave(1)
        if state in ("recalled", "given up"):
            holder.recall()
        if state == "lost":
            holder.lose()
        assert holder.state == state
        return holder

    for state, outcomes in expected.items():
        for (name, transition), (answer, after) in zip(transitions.items(), outcomes, strict=True):
            holder = state_in(state)
            assert (transition(holder), holder.state) == (answer, after), f"{name} when {state}"
            assert holder.taken == (after in ("taken", "recalled"))
            assert holder.lost_inside == (after == "lost" and state != "idle")


def test_lock_cannot_be_taken_or_kept_after_the_lease() -> None:
    held = True
    holder = HolderState(lambda: held, 1)
    holder.leave(1)
    assert holder.take(2)
    held = False
    assert not holder.rest(2)
    assert holder.leave(2) == "lost"
    holder = HolderState(lambda: True, 1)
    assert holder.leave(1) == "idle"
    other = HolderState(lambda: held, 1)
    assert (other.leave(1), other.take(1)) == ("lost", False)
    assert "lost" in repr(other)


def test_only_the_owner_can_leave() -> None:
    holder = HolderState(lambda: True, 1)
    assert (holder.rest(2), holder.leave(2), holder.state, holder.owner) == (False, "not taken", "taken", 1)
    assert holder.leave(1) == "idle"
    assert holder.take(2**64 - 1)
    assert holder.owner == 2**64 - 1
    with pytest.raises((OverflowError, TypeError)):
        holder.take(-1)


def test_exactly_one_of_a_concurrent_take_and_recall_succeeds() -> None:
    """Threads take and leave the lock in a loop, and one thread recalls it. Exactly one thread has to release it, no
    thread holds it afterwards, and no two threads ever hold it together."""
    workers, turns = 3, 300
    for turn in range(turns):
        holder = HolderState(lambda: True, 1)
        holder.leave(1)
        inside = itertools.count()
        holder_counts: list[int] = []
        outcomes: list[str] = []
        ready = threading.Barrier(workers + 1)
        holders = [0]

        def work(owner: int, holder: HolderState = holder, outcomes: list[str] = outcomes,
                 holder_counts: list[int] = holder_counts, holders: list[int] = holders,
                 ready: threading.Barrier = ready) -> None:  # fmt: skip
            ready.wait()
            for _ in range(30):
                if holder.take(owner):
                    holders[0] += 1
                    holder_counts.append(holders[0])
                    holders[0] -= 1
                    state = holder.leave(owner)
                    if state == "given up":
                        outcomes.append("on leaving")

        threads = [threading.Thread(target=work, args=(number + 2,)) for number in range(workers)]
        for thread in threads:
            thread.start()
        ready.wait()
        if turn % 2:
            next(inside)
        if holder.recall():
            outcomes.append("by the recall")
        for thread in threads:
            thread.join()
        assert len(outcomes) == 1, outcomes
        assert holder.state == "given up"
        assert all(count == 1 for count in holder_counts), "two threads held the lock together"
