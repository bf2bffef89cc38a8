# How the recent calls of a component have ended, for the health status.

cdef Py_ssize_t ERROR_LENGTH_MAX = 300

OUTCOME_SECONDS = 30.0  # the window over which the share of failing calls is computed


@cython.final
cdef class Outcomes:
    """Counts the calls of one component and those that fail, including calls that never start.

    A call is added to ``total`` when it arrives, so that one that succeeds costs nothing more.
    """

    cdef readonly int64_t total
    cdef int64_t failed
    cdef object error
    cdef object samples  # earlier values of `total` and `failed`, with their times

    def __cinit__(self):
        self.error, self.samples = "", deque([(read_clock(), 0, 0)])

    cpdef add_error(self, error):
        """Count the error of a call as a failure, unless it is an answer, the caller's fault, or a redirection."""
        if not (isinstance(error, (InvalidArgument, Moved)) or (isinstance(error, CallFailed) and error._declared)):
            self.add_failure(str(error))

    cpdef add_failure(self, error):
        """Count a call or an activation that has failed."""
        self.failed += 1
        self.error = error[:ERROR_LENGTH_MAX]

    def mark(self, now):
        """Advance the window of :meth:`recent`."""
        self.samples.append((now, self.total, self.failed))
        while len(self.samples) > 1 and self.samples[1][0] <= now - OUTCOME_SECONDS:
            self.samples.popleft()

    def recent(self):
        """Return the calls in the window."""
        _, total, failed = self.samples[0]
        error = self.error.partition("\n")[0].encode(errors="backslashreplace").decode()
        total, failed = self.total - total, self.failed - failed
        return RecentCalls(max(total, failed), failed, error if failed else "")  # a call may be older than the window
