# What the keys of a worker share: the time of its event loop, its threads, and its store.
#
# An invocation starts only if there is room for it. Otherwise its key waits in the *line* of the method, where the call
# can still be refused. Lines get equal parts of the loop's time, and the keys of a line take turns.
#
# User code gets a slice of each pass of the loop. Between two slices the worker reads its sockets, answers, and renews
# its session, no matter how much work is waiting.

cdef enum:
    SAMPLES = 32
    SAMPLES_MIN = 4
    UPDATE_SAMPLES = 256  # estimates are computed again after this many invocations,
    THREADS_MAX = 32  # the most plain `def` methods of one component that run at a time
    PACE_STARTS = 32
    PACE_PERIODS = 3  # the pace of a line is the best of this many, so that one slow call does not predict a long wait

cdef double UPDATE_SECONDS = 0.02  # or after this time
cdef double NEGLIGIBLE_SECONDS = 0.0002
cdef double AHEAD_SECONDS = 0.05  # how much of the loop's future time the started invocations of one method may claim
cdef double QUICK_SECONDS = 0.25, SLOW_SECONDS = 1.0  # of a request to the store

SLICE_SECONDS = 0.01  # the time per pass of the loop during which invocations start as soon as they arrive
SERVE_SECONDS = 0.005  # the part of a pass that the lines share
TICK_SECONDS = 0.002  # noticing the end of a pass costs a system call, so the worker checks only after this much work
THREADS = THREADS_MAX
SETTLING_SAMPLES = UPDATE_SAMPLES + SAMPLES  # after this many, an estimate has forgotten all earlier ones
WINDOW_MIN, WINDOW_MAX = 64, 4096


@cython.final
cdef class Durations:
    """How long the recent invocations of one method took, in seconds."""

    cdef public double busy  # how long one keeps its key busy: the lower quartile, because a queue multiplies it
    cdef public double total  # the median time from its start to its answer
    cdef double resumed  # how long it runs in the event loop after its first wait: the mean without the largest
    cdef double negligible  # a shorter invocation need not be added, because all recent ones were that short
    cdef double all_busy[SAMPLES]
    cdef double all_total[SAMPLES]
    cdef double all_resumed[SAMPLES]
    cdef int count, oldest, unseen
    cdef double update_at

    cpdef add(self, double busy, double total, double resumed, double now):
        """Add the durations of one invocation."""
        cdef int at = self.oldest
        self.all_busy[at], self.all_total[at], self.all_resumed[at] = busy, total, resumed
        self.oldest, self.count = (at + 1) % SAMPLES, min(self.count + 1, SAMPLES)
        self.unseen, self.negligible = self.unseen + 1, 0.0
        if self.count < SAMPLES_MIN or (now < self.update_at and self.unseen < UPDATE_SAMPLES):
            return
        self.unseen, self.update_at = 0, now + UPDATE_SECONDS
        self.busy = ranked(self.all_busy, self.count, (self.count - 1) // 4)
        self.total = ranked(self.all_total, self.count, (self.count - 1) // 2)
        resumed = -ranked(self.all_resumed, self.count, self.count - 1)
        for at in range(self.count):
            resumed += self.all_resumed[at]
        self.resumed = resumed / (self.count - 1)
        if ranked(self.all_total, self.count, self.count - 1) < NEGLIGIBLE_SECONDS:
            self.negligible = NEGLIGIBLE_SECONDS


cdef double ranked(const double *samples, int count, int rank) noexcept:
    cdef double copy[SAMPLES]
    memcpy(copy, samples, count * sizeof(double))
    nth_element(&copy[0], &copy[rank], &copy[0] + count)
    return copy[rank]


@cython.final
cdef class Window:
    """The requests that are in flight in a store, and how many should be.

    A call that has started can no longer be refused. So calls must wait before they start, and not in the queue of a
    slow store, where they would pass their deadlines and still be committed. Like the congestion window of TCP, the
    size doubles with each round of quick commits, and halves after a slow one.
    """

    cdef public int requests, size
    cdef public object on_room  # called once, when there is room again
    cdef int size_min, size_max
    cdef double shrunk_at

    def __cinit__(self):
        self.size_min, self.size_max, self.size = WINDOW_MIN, WINDOW_MAX, 4 * WINDOW_MIN

    cpdef double begin(self) except? -1:
        """Count a request, and return the argument for :meth:`end`."""
        self.requests += 1
        return read_clock()

    cpdef end(self, double began, bint is_commit=False):
        """Count the end of a request. Quick reads say nothing about how many commits the store can take."""
        cdef double now = read_clock()
        if now - began < QUICK_SECONDS:
            if is_commit and self.size < self.size_max and 2 * self.requests >= self.size:  # only a used one is tested
                self.size += 1
        elif now - began > SLOW_SECONDS and now > self.shrunk_at + QUICK_SECONDS:
            self.size, self.shrunk_at = max(self.size // 2, self.size_min), now
        self.requests -= 1
        if self.on_room is not None and self.requests < self.size:
            on_room, self.on_room = self.on_room, None
            on_room()


@cython.final
cdef class Threads:
    """The threads of one component."""

    cdef int busy


@cython.final
cdef class Line:
    """The keys that wait for the worker with an invocation of one method, and what is known about that method."""

    cdef readonly Threads threads
    cdef readonly Durations durations
    cdef readonly object flood
    cdef readonly object keys  # in order, with the number of invocations that wait for each
    cdef readonly bint is_limited  # whether a start needs more than time in the current pass
    cdef readonly double pace  # the seconds between two turns while keys are waiting; 0 until that is known
    cdef Capacity capacity
    cdef Window store  # set once an invocation of the method has written
    cdef double free_at  # until when started invocations have claimed the loop
    cdef int64_t calls  # that wait, of all keys
    cdef int64_t starts
    cdef double period_began
    cdef object paces

    def __init__(self, Capacity capacity not None, Threads threads):
        self.capacity, self.threads, self.is_limited = capacity, threads, threads is not None
        self.durations, self.flood = Durations(), Flood()
        self.keys, self.paces = OrderedDict(), deque(maxlen=PACE_PERIODS)

    cpdef bint has_room(self) except -1:
        """Return whether the threads, the store and the loop's future time allow another start."""
        cdef double early
        if self.threads is not None and self.threads.busy >= THREADS_MAX:
            return False
        if self.store is not None and self.store.requests >= self.store.size:
            self.store.on_room = self.capacity.wake
            return False
        if self.free_at and (early := self.free_at - AHEAD_SECONDS - read_clock()) > 0:
            self.capacity.wake_after(early)
            return False
        return True

    cdef inline bint must_wait(self) except -1:
        return len(self.keys) > 0 or self.capacity.is_full or (self.is_limited and not self.has_room())

    @property
    def bottleneck(self):
        """Why invocations wait, and what helps."""
        if self.threads is not None and self.threads.busy >= THREADS_MAX:
            return f"all {THREADS} threads of its component are busy; start more workers, or use `async def`"
        if self.store is not None and 2 * self.store.requests >= self.store.size:
            return f"the store has not answered {self.store.requests} requests of its worker yet; try again later"
        return "its worker is not keeping up; try again later, or start more workers"

    def expected_wait(self, ahead):
        """Return the seconds until the turn of an invocation that has ``ahead`` others of its key before it."""
        return self.pace * min(self.calls, len(self.keys) * (ahead + 1))

    cpdef join(self, key, calls):
        """Add a key at the end, or update its number of waiting invocations."""
        if not self.keys:
            self.capacity.waiting[self] = None
            self.capacity.wake()
        self.calls += calls - self.keys.get(key, 0)
        self.keys[key] = calls

    def leave(self, key):
        """Remove a key."""
        self.calls -= self.keys.pop(key)

    cdef count_turn(self, double now):
        """Record the start of an invocation that has waited in this line."""
        if self.starts % PACE_STARTS == 0:
            if self.starts:
                self.paces.append((now - self.period_began) / PACE_STARTS)
                self.pace = min(self.paces) if len(self.paces) == PACE_PERIODS else 0.0
            self.period_began = now
        self.starts += 1


@cython.final
cdef class Capacity:
    """The lines of one worker, and the slice of the current pass of its event loop."""

    cdef public double spent  # the seconds for which invocations have started since the last tick
    cdef double tick_seconds, wake_at
    cdef bint is_full  # whether the slice is used up
    cdef bint is_tick_due
    cdef dict lines, threads
    cdef object waiting  # the lines that are served until they are empty, in order
    cdef object loop

    def __cinit__(self):
        self.loop, self.tick_seconds, self.wake_at = asyncio.get_running_loop(), TICK_SECONDS, INFINITY
        self.lines, self.threads, self.waiting = {}, {}, OrderedDict()

    def line(self, component, method, kind, *, uses_thread=False):
        """Return the line of a method. Messages and calls have separate lines, so they keep a share under a flood."""
        line = self.lines.get((component, method, kind))
        if line is None:
            threads = self.threads.setdefault(component, Threads()) if uses_thread else None
            line = self.lines[component, method, kind] = Line(self, threads)
        return line

    cpdef wake(self):
        """Serve the lines in the next pass."""
        if not self.is_tick_due:
            self.is_tick_due = True
            self.loop.call_soon(self._tick)

    cdef wake_after(self, double seconds):
        if (at := self.loop.time() + seconds) < self.wake_at:
            self.wake_at = at
            self.loop.call_at(at, self._wake_up)

    def _wake_up(self):
        self.wake_at = INFINITY
        self.wake()

    def _tick(self):
        cdef list lines = list(self.waiting)
        cdef Line line
        cdef double until
        cdef bint is_unfinished = False
        try:
            for line in lines:
                until = read_clock() + <double>SERVE_SECONDS / len(lines)
                while line.keys and line.has_room():
                    self.waiting.move_to_end(line)  # the others come first when a thread or the store has room
                    (<BaseActivation?>next(iter(line.keys))).take_turn(line)
                    if read_clock() >= until:
                        is_unfinished = True
                        break
        finally:
            self.spent, self.is_full, self.is_tick_due = 0.0, False, False
        for line in list(self.waiting):
            if not line.keys:
                del self.waiting[line]
                line.paces.clear()  # idle time would distort the pace
                line.starts, line.pace = 0, 0.0
            elif is_unfinished or line.has_room():
                self.wake()
