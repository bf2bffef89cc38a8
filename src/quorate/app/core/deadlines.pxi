# Deadlines of many calls, nearly all of which end earlier. One timer of the event loop serves all of them.

cdef double TIMER_SLACK_SECONDS = 0.01  # how late a function may be called, so that close deadlines share one timer


@cython.final
cdef class Deadlines:
    """Calls functions at their deadlines, unless they are removed before. Uses the clock of one event loop.

    The timer is set to the earliest deadline since it expired last. That call has usually ended by then, so an
    expired timer checks all deadlines. This happens rarely, and adding or removing a deadline costs no more than a
    dict entry.
    """

    def __init__(self, loop):
        self.loop, self._waiting, self.next_at = loop, {}, INFINITY

    cpdef add(self, double at, function, argument):
        """Call ``function(argument)`` at a time of the loop's clock, or a little later.

        Each argument has one function at a time.
        """
        self._waiting[argument] = (at, function)
        if at < self.next_at:
            self.set_timer(at)

    def move(self, argument, at):
        """Change the deadline of an argument, if it has one."""
        if argument in self._waiting:
            self.add(at, self._waiting[argument][1], argument)

    cdef hasten(self, object argument, double at):
        """Move the deadline of an argument, unless it is earlier."""
        if (waiting := self._waiting.get(argument)) is not None and at < <double>waiting[0]:
            self.add(at, waiting[1], argument)

    cpdef remove(self, argument):
        """Remove the deadline of an argument, if it has one."""
        self._waiting.pop(argument, None)

    cdef set_timer(self, double at):
        if self.timer is not None:
            self.timer.cancel()
        self.next_at = at
        self.timer = self.loop.call_at(at + TIMER_SLACK_SECONDS, self._expire)

    def _expire(self):
        cdef double now = self.loop.time(), earliest = INFINITY
        self.timer, self.next_at = None, INFINITY
        for argument in list(self._waiting):
            waiting = self._waiting.get(argument)  # an earlier function may have changed it
            if waiting is not None and <double>waiting[0] <= now:
                del self._waiting[argument]
                waiting[1](argument)
        for waiting in self._waiting.values():
            earliest = min(earliest, <double>waiting[0])
        if self._waiting:
            self.set_timer(earliest)
