# What the keys of a worker share: the time of its event loop, its threads, and its store. runtime/capacity.py explains
# the rules, and serves those that have to wait.

cdef enum:
    SAMPLES = 32
    SAMPLES_MIN = 4
    UPDATE_SAMPLES = 256  # estimates are computed again after this many invocations,
    THREADS_MAX = 32  # the most plain `def` methods of one component that run at a time

cdef double UPDATE_SECONDS = 0.02  # or after this time
cdef double NEGLIGIBLE_SECONDS = 0.0002
cdef double AHEAD_SECONDS = 0.05  # how much of the loop's future time the started invocations of one method may claim
cdef double QUICK_SECONDS = 0.25, SLOW_SECONDS = 1.0  # of a request to the store

THREADS = THREADS_MAX
SETTLING_SAMPLES = UPDATE_SAMPLES + SAMPLES  # after this many, an estimate has forgotten all earlier ones
WINDOW_MIN, WINDOW_MAX = 64, 4096


@cython.final
cdef class Durations:
    """How long the recent invocations of one method took, in seconds."""

    cdef public double busy  # how long one keeps its key busy: the lower quartile, because a queue multiplies it
    cdef public double total  # the median time from its start to its answer
    cdef public double resumed  # how long it runs in the event loop after its first wait: the mean without the largest
    cdef public double negligible  # a shorter invocation need not be added, because all recent ones were that short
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

    cdef public int busy


cdef class BaseCapacity:
    """The slice of one pass of the event loop."""

    cdef public double spent  # the seconds for which invocations have started since the last tick
    cdef public double tick_seconds  # after this much work, the worker looks for the end of the pass
    cdef public bint is_full  # whether the slice is used up


cdef class BaseLine:
    """The keys that wait for the worker with an invocation of one method, and what is known about that method."""

    cdef readonly BaseCapacity capacity
    cdef readonly Threads threads
    cdef readonly Durations durations
    cdef readonly object keys  # in order, with the number of invocations that wait for each
    cdef public Window store  # set once an invocation of the method has written
    cdef public bint is_limited  # whether a start needs more than time in the current pass
    cdef public double pace  # the seconds between two turns while keys are waiting; 0 until that is known
    cdef public double _free_at  # until when started invocations have claimed the loop

    def __init__(self, BaseCapacity capacity not None, Threads threads):
        self.capacity, self.threads, self.is_limited = capacity, threads, threads is not None
        self.durations, self.keys = Durations(), OrderedDict()

    def has_room(self):
        """Return whether the threads, the store and the loop's future time allow another start."""
        return self.check_room()

    cdef bint check_room(self) except -1:
        cdef double early
        if self.threads is not None and self.threads.busy >= THREADS_MAX:
            return False
        if self.store is not None and self.store.requests >= self.store.size:
            self.store.on_room = self.capacity.wake
            return False
        if self._free_at and (early := self._free_at - AHEAD_SECONDS - read_clock()) > 0:
            self.capacity.wake_after(early)
            return False
        return True

    cdef inline bint must_wait(self) except -1:
        return len(self.keys) > 0 or self.capacity.is_full or (self.is_limited and not self.check_room())
