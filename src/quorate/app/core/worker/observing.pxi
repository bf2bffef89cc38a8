# The work that middleware and metrics add to each invocation and commit. model/extensions.py defines the observers.

cdef enum:
    BOUNDS_COUNT = 18
    BUCKETS_COUNT = BOUNDS_COUNT + 1  # the last one has no bound

# Upper bounds in seconds.
BUCKETS = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0, 600.0,
)
cdef double[BOUNDS_COUNT] BOUNDS = BUCKETS

cdef object PARTIAL = functools.partial, READ_ONLY = types.MappingProxyType
cdef object NO_HEADERS = READ_ONLY({})


cdef class BaseExtensions:
    """The middleware and the observers of one app."""

    cdef readonly list middleware, observers
    cdef readonly set hidden  # Quorate's own methods of workflows, which middleware and observers do not see
    cdef object info_class

    def __init__(self, info_class):
        self.middleware, self.observers, self.hidden, self.info_class = [], [], set(), info_class

    cpdef object describe(self, kind, component, key, method, headers):
        """Return the ``CallInfo`` of an invocation, or None if middleware and observers do not see it."""
        if not (self.middleware or self.observers):
            return None
        if self.hidden and (component, method) in self.hidden and kind != "step":  # a step may have such a name too
            return None
        return self.info_class(kind, component, key, method, READ_ONLY(headers) if headers else NO_HEADERS)

    cpdef list observe(self, call):
        """Notify the observers that an invocation starts. Returns the functions to call at its end."""
        cdef list finishes = []
        for observer in self.observers:
            if (finish := observer.invoke(call)) is not None:
                finishes.append(finish)
        return finishes

    def around(self, call, proceed):
        """Run user code inside all middleware. The first one that was declared is the outermost."""
        for middleware in reversed(self.middleware):
            proceed = PARTIAL(middleware, call, proceed)
        return proceed()


@cython.final
cdef class Histogram:
    """A histogram of durations. ``counts`` has one entry per bucket, and a last one for longer durations."""

    cdef readonly int64_t counts[BUCKETS_COUNT]  # Python gets a copy, as a list
    cdef readonly double total

    cpdef add(self, double seconds):
        """Count one duration."""
        cdef int bucket = 0
        while bucket < BOUNDS_COUNT and seconds > BOUNDS[bucket]:
            bucket += 1
        self.counts[bucket] += 1
        self.total += seconds


cdef class BaseCallStatistics:
    """The durations of invocations and of commits."""

    cdef readonly object calls  # the histograms by component, method and outcome
    cdef readonly object commits  # by component and outcome
    cdef object outcome_of

    def __init__(self, outcome_of):
        self.calls, self.commits, self.outcome_of = defaultdict(Histogram), defaultdict(Histogram), outcome_of

    def invoke(self, call):
        """See :class:`Observer`."""
        return self.start_stopwatch(call.component, call.method)

    def commit(self, component):
        """See :class:`Observer`."""
        return self.start_stopwatch(component, None)

    cdef Stopwatch start_stopwatch(self, object component, object method):
        cdef Stopwatch stopwatch = Stopwatch.__new__(Stopwatch)
        stopwatch.statistics, stopwatch.component, stopwatch.method = self, component, method
        stopwatch.started_at = monotonic()  # the real time, even if a test has replaced the clock
        return stopwatch


@cython.final
@cython.internal
@cython.no_gc
cdef class Stopwatch:
    """Times an invocation, or a commit if ``method`` is None. Call it at the end, with the error or None."""

    cdef BaseCallStatistics statistics
    cdef object component, method
    cdef double started_at

    def __call__(self, error):
        outcome = "ok" if error is None else self.statistics.outcome_of(error)
        cdef Histogram histogram
        if self.method is None:
            histogram = self.statistics.commits[self.component, outcome]
        else:
            histogram = self.statistics.calls[self.component, self.method, outcome]
        histogram.add(monotonic() - self.started_at)
