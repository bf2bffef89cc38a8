"""Replaces the clocks, randomness and sockets that Quorate uses with simulated ones, in a child process.

``quorate.app`` takes all its times from ``time.monotonic``, ``time.time`` and ``time.perf_counter``, and all its
random numbers and ids from ``os.urandom``. It looks these functions up at each use, so they can be patched without any
hook in production code. ``test_seam.py`` checks that ``quorate.app`` has no other source of time or randomness. A
worker's listening socket is replaced by a simulated one, and its watchdog thread never starts.

Each story runs in a child process of its own. So no patch has to be undone, no story sees the caches of another, and a
killed worker never runs a ``finally`` block.
"""

import gc
import os
import pickle
import signal
import time
import traceback
import types

from quorate.app.runtime import watchdog
from quorate.app.transport import machines, server
from simulator.machines.network import Listener
from simulator.machines.world import EPOCH

PROCESSOR_SECONDS_MAX = 120
"""The processor time after which a story is aborted as hanging. Most stories take less than a second."""


def install(world):
    """Make this process use the simulated clocks, random numbers and network of ``world`` from now on."""
    default_entropy = world.rng("entropy")
    time.monotonic = time.perf_counter = lambda: world.now
    time.time = lambda: world.now + EPOCH if world.current is None else world.current.wall_time()
    os.urandom = lambda count: (default_entropy if world.current is None else world.current.entropy).randbytes(count)
    server.Listener = Listener
    machines.identify_network = lambda: world.current.machine
    idle_thread = types.SimpleNamespace(start=lambda: None, join=lambda: None)
    watchdog.threading = types.SimpleNamespace(**vars(watchdog.threading) | {"Thread": lambda **_: idle_thread})
    gc.disable()  # the collector would run finalizers at times that depend on what the parent process did earlier


def isolated(function, *arguments):
    """Call a function in a child process, and return its result. Raise ChildProcessError if the child fails."""
    read_fd, write_fd = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            os.close(read_fd)
            signal.signal(signal.SIGVTALRM, _raise_timeout)
            signal.setitimer(signal.ITIMER_VIRTUAL, PROCESSOR_SECONDS_MAX, 1.0)
            try:
                pickled = pickle.dumps((function(*arguments), None))
            except BaseException:
                pickled = pickle.dumps((None, traceback.format_exc()))
            with open(write_fd, "wb") as pipe:
                pipe.write(pickled)
        finally:
            os._exit(0)
    os.close(write_fd)
    try:
        with open(read_fd, "rb") as pipe:
            pickled = pipe.read()
    except BaseException:
        os.kill(pid, signal.SIGKILL)
        raise
    finally:
        _, status = os.waitpid(pid, 0)
    result, failure = pickle.loads(pickled) if pickled else (None, f"the child process has ended with status {status}")
    if failure is not None:
        raise ChildProcessError(failure)
    return result


def _raise_timeout(*_):
    raise KeyboardInterrupt(f"the story has used {PROCESSOR_SECONDS_MAX} s of processor time")
