"""Python ignores an exception in ``__del__`` or in the callback of a weak reference, including the ``sys.exit()`` of a
signal handler that happens to run there. So a recipe that ends in the ordinary way must run no such code."""

import gc
import sys

import pytest

from quorate.recipes.weak_values import SWEEP_MIN, WeakValues


def use(handle):
    with handle:
        pass


def take_item(client):
    queue = client.queue("q")
    queue.put(b"item")
    use(queue.get())


WORK = {
    "lock": lambda client: use(client.lock("x")),
    "reentrant lock": lambda client: use(client.lock("x", reentrant=True)),
    "background release": lambda client: use(client.lock("x", background_release=True)),
    "multi_lock": lambda client: use(client.multi_lock(["x", "y"])),
    "rwlock": lambda client: use(client.rwlock("x").write()),
    "semaphore": lambda client: use(client.semaphore("x", 2).acquire()),
    "election": lambda client: use(client.election("x").campaign(b"me")),
    "queue": take_item,
    "ring": lambda client: use(client.ring("x")),
    "group": lambda client: use(client.group("x").join("me")),
    "session": lambda client: use(client.session()),
}


def is_finalizer(code):
    if code.co_filename.endswith("/weakref.py"):
        return code.co_name in ("remove", "__call__")
    return code.co_name == "__del__" and "/quorate/" in code.co_filename


@pytest.mark.native
@pytest.mark.parametrize("work", WORK)
def test_recipe_that_ends_normally_runs_no_finalizer(threads, work):
    WORK[work](threads)  # imports modules and starts threads
    called = set()
    gc.disable()
    gc.freeze()  # collect only the garbage of this work; without the GIL there are no generations
    sys.setprofile(lambda frame, event, argument: called.add(frame.f_code))
    try:
        WORK[work](threads)
        gc.collect()
    finally:
        sys.setprofile(None)
        gc.unfreeze()
        gc.enable()
    assert use.__code__ in called
    assert [code for code in called if is_finalizer(code)] == []


def test_weak_values_keep_live_entries_and_drop_dead_ones():
    values, kept = WeakValues(), {"kept"}
    values["kept"] = kept
    for number in range(10 * SWEEP_MIN):
        values[number] = set()
        assert values.get(number) is None
    assert values.get("kept") is kept
    assert len(values._references) < 2 * SWEEP_MIN
