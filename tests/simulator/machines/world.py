"""Simulated time, and processes that each run an asyncio event loop in it.

Everything that happens is an entry in one queue that is ordered by time, so only the seed decides the order. This file
knows nothing about Quorate. The processes communicate through ``network.py``, ``cluster.py`` and ``database.py``.
"""

import asyncio
import collections
import contextvars
import heapq
import itertools
import math
import random
import sys

BOOT_TIME = 1000.0
"""The monotonic time at which each world begins."""
EPOCH = 1_800_000_000.0
"""What a correct wall clock shows at the monotonic time 0."""
PASSES_MAX = 300_000
"""The number of event loop iterations after which a simulation is aborted as a busy loop. Most need a few thousand."""


class World:
    """The clock, the processes, and the transcript of what has happened.

    Each pass (iteration) of an event loop takes ``pass_seconds``, so code that polls the clock sees it move.
    """

    def __init__(self, seed, pass_seconds=20e-6):
        self.seed = seed
        self.pass_seconds = pass_seconds
        self.now = BOOT_TIME
        self.current = None
        """The process whose code is running."""
        self.processes = []
        self.transcript = []
        self.crashes = []
        """The time, message and exception of each unexpected error, such as one in an event loop's callback."""
        self.passes = 0
        self.on_cue = lambda cue, subject, process: None
        """Called at each *cue*: a moment that can trigger a story's event, such as a commit or an attempt's start."""
        self._queue = []
        self._order = itertools.count()

    def rng(self, purpose):
        """Return a random number generator for one purpose.

        Each purpose has its own generator, so a removed event does not change the numbers drawn for other purposes.
        """
        return random.Random(f"{self.seed}/{purpose}")

    def note(self, text, process=None):
        """Add a line to the transcript, under the name of ``process`` or by default of the running process."""
        self.transcript.append((self.now, (process or self.current or self).name, text))

    name = "world"

    def at(self, when, function, *arguments):
        heapq.heappush(self._queue, (when, next(self._order), function, arguments))

    def after(self, seconds, function, *arguments):
        heapq.heappush(self._queue, (self.now + seconds, next(self._order), function, arguments))

    def run(self, seconds):
        """Advance the clock by ``seconds``, and call the queued functions as they become due."""
        end, queue = self.now + seconds, self._queue
        while queue and queue[0][0] <= end:
            when, _, function, arguments = heapq.heappop(queue)
            if when > self.now:
                self.now = when
            function(*arguments)
        self.now = end

    def run_until(self, condition, seconds, step=0.1):
        """Advance the clock until ``condition()`` is true, for at most ``seconds``. Return whether it became true."""
        end = self.now + seconds
        while not condition():
            if self.now >= end:
                return False
            self.run(step)
        return True


class Process:
    """A simulated process. Each ``*_until`` attribute is the time at which a fault ends."""

    def __init__(self, world, name):
        self.world = world
        self.name = self.machine = name
        self.rng = world.rng(f"delays of {name}")
        self.entropy = world.rng(f"entropy of {name}")
        self.loop = Loop(self)
        self.clock_error = 0.0
        self.died_at = self.port_closed_at = math.inf
        self.is_dead = self.is_machine_dead = False
        self.paused_until = 0.0
        """Until this time, no thread of the process runs, as after SIGSTOP."""
        self.blocked_until = 0.0
        """Until this time, the event loop does not run, but native threads do."""
        self.cut_off_until = 0.0
        """Until this time, the process cannot reach the cluster (``cluster.py``)."""
        self.isolated_until = 0.0
        """Until this time, the process cannot reach other processes."""
        self.slow_until = self.delay = 0.0
        """Until ``slow_until``, the process's network frames are late by up to ``delay`` seconds."""
        self.on_death = []
        """The functions to call when the process dies. Each receives the argument ``is_noticed`` of ``kill()``."""
        world.processes.append(self)

    def wall_time(self):
        return self.world.now + EPOCH + self.clock_error

    def latency(self, usual):
        """Return a random one-way delay around ``usual`` seconds. A few delays are much longer."""
        seconds = usual * (0.5 + self.rng.random())
        if self.rng.random() < 0.03:
            seconds *= 6
        return seconds + self.rng.random() * self.delay if self.world.now < self.slow_until else seconds

    def kill(self, *, is_noticed):
        """End the process. None of its code runs again, not even a ``finally`` block.

        With ``is_noticed``, its machine survives and closes its sockets, so other processes notice the death at once.
        """
        if not self.is_dead:
            self.is_dead, self.is_machine_dead, self.died_at = True, not is_noticed, self.world.now
            for function in self.on_death:
                function(is_noticed)

    def spawn(self, coroutine):
        return contextvars.Context().run(self.loop.create_task, coroutine)


class Loop(asyncio.BaseEventLoop):
    """An event loop without a selector. The queue of the ``World`` drives its iterations (passes) and its timers."""

    def __init__(self, process):
        super().__init__()
        self.process = process
        self._world = process.world
        self._ready = collections.deque()
        self._is_pass_scheduled = False

    def time(self):
        return self._world.now

    def is_running(self):
        return True

    def set_debug(self, enabled):
        self._debug = False

    def call_soon(self, callback, *arguments, context=None):
        handle = asyncio.Handle(callback, arguments, self, context)
        self._add(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *arguments, context=None):
        timer = asyncio.TimerHandle(when, callback, arguments, self, context)
        self._world.at(when, self._add, timer)
        return timer

    def _timer_handle_cancelled(self, handle):
        pass

    def _add(self, handle):
        if not handle._cancelled:
            self._ready.append(handle)
            if not self._is_pass_scheduled:
                self._is_pass_scheduled = True
                self._world.after(self._world.pass_seconds, self._run_pass)

    def _run_pass(self):
        process, world, ready = self.process, self._world, self._ready
        if process.is_dead:
            return
        if (resumes_at := max(process.paused_until, process.blocked_until)) > world.now:
            world.at(resumes_at, self._run_pass)
            return
        if world.passes == PASSES_MAX:
            raise RuntimeError(f"the event loops are still busy after {PASSES_MAX:,} passes")
        world.current, world.passes = process, world.passes + 1
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(None, self._close_generator)
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                if not handle._cancelled:
                    handle._run()
                    if process.is_dead or process.paused_until > world.now or process.blocked_until > world.now:
                        break
        finally:
            asyncio._set_running_loop(None)
            world.current = None
        self._is_pass_scheduled = bool(ready)
        if ready:
            world.after(world.pass_seconds, self._run_pass)

    def _close_generator(self, generator):
        self.call_soon(lambda: self.create_task(generator.aclose()))

    def call_exception_handler(self, context):
        if not self.process.is_dead:
            self._world.crashes.append((self._world.now, context["message"], context.get("exception")))

    def run_in_executor(self, executor, function, *arguments):
        raise NotImplementedError("threads are not simulated")

    def __del__(self):
        pass
