"""Reading the stack of a running thread neither crashes the process nor changes it."""

import gc
import itertools
import subprocess
import sys
import threading
import weakref

import pytest

from quorate.app.runtime._stacks import copy_stack

BUSY_LOOP = """
import asyncio, gc, sys, threading, time
from quorate.app.runtime.watchdog import Watchdog

def descend(depth):
    return descend(depth - 1) if depth else 0

def switch_threads(phase, info):  # as a finalizer does that closes a file
    if threading.current_thread().name == "reader":
        time.sleep(1e-5)

def read_stacks(watchdog):
    deep_stacks = 0
    while deep_stacks < 300:
        deep_stacks += len(watchdog._loop_frames()) > 100
        time.sleep(1e-5)
    print("done")

async def main():
    watchdog = Watchdog([], lambda task: None)
    watchdog.close()
    sys.setswitchinterval(1e-5)
    gc.freeze()
    gc.set_threshold(50)
    gc.callbacks.append(switch_threads)
    reader = threading.Thread(target=read_stacks, args=[watchdog], name="reader")
    reader.start()
    while reader.is_alive():
        descend(500)
    gc.callbacks.clear()

asyncio.run(main())
"""


def test_watchdog_reads_the_stack_of_a_loop_whose_functions_return_meanwhile():
    result = subprocess.run([sys.executable, "-c", BUSY_LOOP], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr


def test_copy_has_the_innermost_frame_first_and_keeps_no_local_variable():
    def copy_beside(local):
        return copy_stack(threading.get_ident()), weakref.ref(local)

    [(frame, line), *outer], local = copy_beside(threading.Event())
    assert (frame.f_code, line) == (copy_beside.__code__, copy_beside.__code__.co_firstlineno + 1)
    assert frame.f_globals is globals()
    assert outer[0][0].f_code is sys._getframe().f_code
    assert local() is None


def copies_while_consuming(numbers):
    """Return the function of a busy thread, and some stacks of that thread."""
    has_begun, is_over = threading.Event(), False

    def consume():
        has_begun.set()
        for number in numbers:
            if is_over:
                return
            if number:
                del number  # the jump that follows may have no line

    thread = threading.Thread(target=consume)
    thread.start()
    has_begun.wait()
    stacks = []
    try:
        for _ in range(30):
            thread.join(0.001)  # lets it run
            stacks.append(copy_stack(thread.ident))
    finally:
        is_over = True
        thread.join()
    return consume.__code__, stacks


def test_busy_loop_always_has_a_line():
    code, stacks = copies_while_consuming(itertools.count())
    lines = {line for stack in stacks for frame, line in stack if frame.f_code is code}
    assert lines
    assert lines <= set(range(code.co_firstlineno + 1, code.co_firstlineno + 7))


def test_generator_that_keeps_yielding_does_not_hide_its_callers():
    code, stacks = copies_while_consuming(sum(range(20)) for _ in itertools.count())
    assert all(any(frame.f_code is code for frame, _ in stack) for stack in stacks)


def test_unknown_thread_has_no_stack():
    assert copy_stack(0) == []


@pytest.mark.parametrize("is_enabled", [True, False])
def test_garbage_collector_is_left_as_it_was(request, is_enabled):
    request.addfinalizer(gc.enable)
    (gc.enable if is_enabled else gc.disable)()
    assert copy_stack(threading.get_ident())
    assert gc.isenabled() == is_enabled
