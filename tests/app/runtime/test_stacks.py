"""Reading the stack of a running thread neither crashes the process nor changes it."""

import gc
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


def test_unknown_thread_has_no_stack():
    assert copy_stack(0) == []


@pytest.mark.parametrize("is_enabled", [True, False])
def test_garbage_collector_is_left_as_it_was(request, is_enabled):
    request.addfinalizer(gc.enable)
    (gc.enable if is_enabled else gc.disable)()
    assert copy_stack(threading.get_ident())
    assert gc.isenabled() == is_enabled
