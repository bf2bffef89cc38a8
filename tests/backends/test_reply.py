"""Replies that pass answers from one thread to another."""

from __future__ import annotations

import _thread
import contextlib
import gc
import threading
import weakref

import pytest

from quorate.backends.reply import Reply
from quorate.errors import NotLeader, RequestTimeout


class Item:
    """An object that only the frame of a waiting caller refers to."""


def test_error_keeps_no_references_to_its_callers() -> None:
    reply: Reply[None] = Reply()
    reply.fail(RequestTimeout("too late"))

    def wait(item: Item) -> None:
        with contextlib.suppress(RequestTimeout):
            reply.wait()

    gc.disable()
    try:
        item = Item()
        item_reference = weakref.ref(item)
        wait(item)
        del item
        assert item_reference() is None
    finally:
        gc.enable()


def test_error_is_raised_with_its_attributes() -> None:
    reply: Reply[None] = Reply()
    reply.fail(NotLeader(leader="b"))
    for _ in range(2):
        with pytest.raises(NotLeader, match="the leader is b") as raised:
            reply.wait()
        assert raised.value.leader == "b"


def test_wait_notices_a_signal_that_does_not_wake_its_thread() -> None:
    """Such a signal has reached another thread, or this one just before it slept."""
    reply = Reply[int]()
    interrupt = threading.Timer(0.05, _thread.interrupt_main)
    give_up = threading.Timer(60.0, reply.set, [1])

    def wait() -> None:
        interrupt.start()
        reply.wait()

    give_up.start()
    with pytest.raises(KeyboardInterrupt):
        wait()
    give_up.cancel()
    assert not reply.done


def test_wait_that_is_longer_than_its_slices_ends_at_its_timeout() -> None:
    reply = Reply[int](0.6)
    with pytest.raises(RequestTimeout, match="no answer yet"):
        Reply[int]().wait(0.3)
    with pytest.raises(RequestTimeout, match="did not answer in time"):
        reply.wait()
    assert reply.done
