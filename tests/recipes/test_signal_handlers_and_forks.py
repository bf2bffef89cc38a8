"""Signal handlers, the garbage collector and forked children run in the middle of other code. Their calls must not wait
for a lock that their own thread holds, or whose holder does not exist in the child."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

import quorate
from quorate import op
from quorate.errors import QuorateError, Rejected
from quorate.node import _node
from quorate.node.node import NativeNode
from recipes.waiting import ThreadCall, queue_of, until

STRIDE = int(os.environ.get("QUORATE_REENTRY_STRIDE", "53"))
"""The distance between the lines at which work is interrupted."""
ENDLESS_SECONDS = 3600.0


def interrupted(work: Callable[[], Any], handler: Callable[[], Any], at: int) -> bool:
    """Run work in a thread, and call a handler there before a line of Python, as a signal does. Return whether the work
    reached that line."""
    lines = 0

    def trace(frame: Any, event: str, argument: Any) -> Any:
        nonlocal lines
        if event == "line":
            lines += 1
            if lines == at:
                handler()
        return trace

    def traced() -> None:
        sys.settrace(trace)
        try:
            work()
        except QuorateError:
            pass  # the handler has closed the client
        finally:
            sys.settrace(None)

    ThreadCall(traced).result()
    return lines >= at


def enter_and_leave(handle: Any) -> None:
    with handle:
        pass


WORK: dict[str, Callable[[quorate.Client], Any]] = {
    "lock": lambda client: enter_and_leave(client.lock("x", on_suspect=lambda: None, on_lost=lambda why: None)),
    "lock with max_hold": lambda client: enter_and_leave(client.lock("x", max_hold=30.0)),
    "background release": lambda client: [enter_and_leave(client.lock(name, background_release=True)) for name in "xy"],
    "multi_lock": lambda client: enter_and_leave(client.multi_lock(["x", "y"], on_lost=lambda why: None)),
    "write lock": lambda client: enter_and_leave(client.rwlock("z").write()),
    "sticky_lock": lambda client: enter_and_leave(client.sticky_lock("s")),
    "submit": lambda client: client.submit(op.put("k", b"v")).result(),
    "on_state": lambda client: client.on_state(lambda state: None)(),
    "session": lambda client: enter_and_leave(client.session()),
    "group": lambda client: client.group("g").join("m").leave(),
    "ring": lambda client: client.ring("r").close(),
    "queue": lambda client: client.queue("q").put(b"item"),
    "close": lambda client: client.close(),
}
LOCK_NAMES = ("x", "y", "z", "s", "other", "another", "third")
"""The locks that the work and the handlers take."""


def assert_no_interruption_blocks(
    node: quorate.Node, work: Callable[[quorate.Client], Any], handler: Callable[[quorate.Client], Any]
) -> None:
    """Interrupt the work at many lines, each time with a new client.

    No timeout rescues a call that waits for its own thread, so such a call hangs, which ``ThreadCall`` reports.
    """
    with node.client() as observer, pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorate.client.background.LEAVE_SECONDS", ENDLESS_SECONDS)
        patch.setattr("quorate.client.native.GOODBYE_SECONDS", ENDLESS_SECONDS)
        patch.setattr("quorate.backends.sessions.CLOSE_SECONDS", ENDLESS_SECONDS)
        at = 1
        reached = True
        while reached:
            print(f"interrupting at line {at}")
            client = node.client()
            client._core.timeout = client._core.releases._timeout = ENDLESS_SECONDS
            try:
                reached = interrupted(lambda client=client: work(client), lambda client=client: handler(client), at)
            finally:
                ThreadCall(client.close).result()
            left = [name for name in LOCK_NAMES if queue_of(observer, name) != (0, 0)]
            assert not left, "the next client would have to wait for the end of a lease"
            at += STRIDE


@pytest.mark.parametrize("work", WORK)
def test_handler_can_close_the_client_at_any_line(one_node: quorate.Node, work: str) -> None:
    assert_no_interruption_blocks(one_node, WORK[work], lambda client: client.close())


@pytest.mark.native
def test_session_that_opens_during_the_close_is_closed_too(one_node: quorate.Node) -> None:
    with one_node.client() as client:
        opening = client._core.backend.open_session(300.0, "", 30.0)
        answer = next(opening).wait()
    with pytest.raises(quorate.Rejected, match="closed"):
        opening.send(answer)


@pytest.mark.parametrize("work", WORK)
def test_handler_can_use_the_client_at_any_line(one_node: quorate.Node, work: str) -> None:
    def handler(client: quorate.Client) -> None:
        with contextlib.suppress(QuorateError):  # the interrupted work may have closed the client
            client.put("from a handler", b"")
            for handle in (client.lock("other"), client.sticky_lock("another"), client.rwlock("third").read()):
                enter_and_leave(handle)
            client.on_state(lambda state: None)()

    assert_no_interruption_blocks(one_node, WORK[work], handler)


def test_handler_can_release_a_lock_during_its_release(one_node: quorate.Node) -> None:
    for kind in ("lock", "sticky_lock"):
        at = 1
        reached = True
        while reached:
            with one_node.client() as client:
                lock = getattr(client, kind)("released twice", timeout=20.0)

                def handler(lock: Any = lock) -> None:
                    with contextlib.suppress(QuorateError):
                        lock.release()

                reached = interrupted(lambda lock=lock: enter_and_leave(lock), handler, at)
                with client.lock("released twice", timeout=20.0) as again:
                    assert again.held
            at += STRIDE


def test_handler_can_stop_the_node_at_any_line() -> None:
    at = 1
    reached = True
    while reached:
        node = quorate.Node("alone", durability="memory")

        def work(node: quorate.Node = node) -> None:
            node.start()
            node.stop()

        reached = interrupted(work, node.stop, at)
        assert not node.running
        at += 5 * STRIDE


def test_handler_that_stops_a_starting_node_leaves_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """That thread would work on a closed storage, and a later stop would not end it."""
    node = quorate.Node("alone", durability="memory")
    start_thread = NativeNode._start_thread
    monkeypatch.setattr(NativeNode, "_start_thread", lambda native: (node.stop(), start_thread(native)))
    node.start()
    assert not node.running
    assert node._native._run not in _node._running


def test_handler_can_read_a_result_that_is_being_read(threads: quorate.Client) -> None:
    for at in range(1, 60):
        future = threads.submit(op.increment(f"count {at}", 7))
        results: list[Any] = []

        def handler(future: Any = future, results: list[Any] = results) -> None:
            with contextlib.suppress(Rejected):  # the handler may interrupt the read itself
                results.append(future.result())

        interrupted(lambda future=future, found=results: found.append(future.result()), handler, at)
        assert set(results) == {7}


@pytest.mark.slow
def test_live_ring_can_be_collected_at_any_line(one_node: quorate.Node) -> None:
    with one_node.client() as client:

        def handler() -> None:
            gc.collect()

        followers = []
        at = 1
        reached = True
        while reached:
            cycle: list[Any] = [client.ring("r")]
            followers.append(cycle[0]._follower)
            cycle.append(cycle)
            del cycle
            reached = interrupted(lambda: enter_and_leave(client.lock("x")), handler, at)
            at += 3 * STRIDE
        gc.collect()
        assert until(lambda: all(follower.closed for follower in followers))


CHILD_USES: dict[str, Callable[[quorate.Client, Any], Any]] = {
    "close": lambda client, lock: client.close(),
    "release": lambda client, lock: lock.release(),
    "put": lambda client, lock: client.put("k", b""),
    "on_state": lambda client, lock: client.on_state(lambda state: None),
    "lock": lambda client, lock: client.lock("x").acquire(),
    "ring": lambda client, lock: client.ring("r"),
}


@pytest.mark.parametrize("work", ["lock", "on_state", "ring", "session"])
def test_forked_child_does_not_wait_for_a_thread_of_its_parent(one_node: quorate.Node, work: str) -> None:
    """Each child is forked while a thread of the parent is in the middle of a call."""
    at = 3
    reached = True
    while reached:
        with one_node.client() as client:
            lock = client.lock("held")
            lock.acquire()
            is_interrupted, may_continue = threading.Event(), threading.Event()

            def handler(
                is_interrupted: threading.Event = is_interrupted, may_continue: threading.Event = may_continue
            ) -> None:
                is_interrupted.set()
                may_continue.wait(30)

            def run_interrupted(client: quorate.Client = client, handler: Any = handler, at: int = at) -> bool:
                return interrupted(lambda: WORK[work](client), handler, at)

            aside = ThreadCall(run_interrupted)
            while not is_interrupted.is_set() and aside.is_alive():
                is_interrupted.wait(0.001)
            child = os.fork()
            if child == 0:
                signal.alarm(10)  # ends it if it hangs
                for use in CHILD_USES.values():
                    with contextlib.suppress(QuorateError):
                        use(client, lock)
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0, f"the child hangs if the parent was at line {at}"
            may_continue.set()
            reached = aside.result()
        at += 3 * STRIDE
