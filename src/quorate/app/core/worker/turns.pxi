# When the invocations of one instance run.
#
# Invocations start in the order of their arrival. A call runs alone, reads run beside reads, and streams beside
# anything. runtime/mailbox.py decides which of those that wait are refused.

cpdef enum:
    QUEUE_MAX = 1000
    COMMITS_MAX = 3  # a pipelined key starts nothing while it has this many: one in flight, a full one, and the next

cdef double FLOOD_PART = FLOOD_SHARE
cdef double MESSAGE_SHARE = 0.25  # while calls wait, messages get this part of the time that the calls take,
cdef double MESSAGE_CREDIT_SECONDS = 0.1  # and may save up this much
cdef double PRELOAD_SHARE = 0.04  # after this part of its time, a call starts without its head, so that it can time out
cdef double PRELOAD_TIMEOUT_MIN = 0.5  # a call with less time starts at once, or it might not start at all
cdef double RESUMED_SECONDS_MIN = 0.0005  # a method that needs less of the loop after its first wait claims none

PRELOAD_SECONDS_MAX = 1.0  # the longest wait of a call for its head before it starts
UNUSED_PRELOAD_SECONDS = 5.0  # how long a load that no call has taken over keeps its room in the store
MESSAGE_WAIT_SECONDS = 1.0  # after this wait, a message that is owed its share overtakes earlier calls


cdef inline double preload_seconds(BaseInvocation invocation) except? -1:
    if invocation.is_stream:  # it takes no turn
        return 0.0
    return min((invocation.start_by - invocation.arrived_at) * PRELOAD_SHARE, <double>PRELOAD_SECONDS_MAX)


cdef class BaseActivation:
    """The invocations of one instance of a component."""

    cdef readonly object environment
    cdef public object component  # None once it has been deactivated
    cdef readonly BaseStateView state
    cdef public bint is_open  # whether waiting invocations may start
    cdef public double used_at
    cdef public list waiting  # there are many instances, and an empty list is smaller than a deque
    cdef public list messages  # those that wait, or None; calls overtake them once they have had their share
    cdef public Line _line  # in which this key waits for the worker
    cdef public double _queued_seconds  # how long the waiting invocations are expected to keep the key busy
    cdef public double _review_at  # when a timer checks them next
    cdef public object _idle  # an event for the next time that something ends
    cdef public double _longest  # recent invocation; it caps the estimates of methods, which other keys contribute to
    cdef readonly list _running
    cdef readonly dict _streams
    cdef readonly int _uncommitted  # how many answers wait for a commit
    cdef readonly tuple _chain
    cdef public object _thread_waiter  # the last invocation for which a thread of this component may be waiting
    cdef public object _flood, _timer
    cdef readonly BaseExtensions _extensions
    cdef bint is_preloading
    cdef double message_debt
    cdef object runtime, loop
    cdef Starter starter
    cdef Deadlines deadlines
    cdef dict used

    _admit = _note_chain = _is_awaited_by_thread = _join_line = _leave_line = _check_turn = abstract
    _time_out = _explain = abstract

    def __init__(self, environment, component, BaseStateView state not None):
        self.environment, self.component, self.state = environment, component, state
        self.runtime, self.deadlines, self.used = environment.runtime, environment.deadlines, environment.used
        self.starter, self._extensions = environment.tasks.starter, state.definition.extensions
        self.loop = self.starter.loop
        self._chain = (state.key.shown,)
        self.used_at, self._review_at = read_clock(), INFINITY
        self.waiting, self._running, self._streams = untracked_list(), untracked_list(), {}
        if self.used is not None:
            self.used[self] = None

    # Waiting

    def receive(self, BaseInvocation invocation not None):
        """Run an invocation in its turn. Raises Overloaded if it cannot finish in time, or if too many wait."""
        self.take(invocation, False)

    cdef take(self, BaseInvocation invocation, bint eager):
        """With ``eager`` the invocation may start at once, so no task may be running."""
        if self.used is not None:
            self.used[self] = None
        if self.is_preloading:  # this one may be less patient than the first
            self.starter.preloads.hasten(self, read_clock() + preload_seconds(invocation))
        cdef Line line = invocation.line
        cdef bint is_prompt = (
            self.is_open
            and not (self._running or self.waiting or self.messages or invocation.is_late or line.must_wait())
            and self.may_start(invocation)
        )
        if is_prompt and invocation.is_transaction and not self.state.key.is_loaded and self.state.is_stored:
            if invocation.start_by - invocation.arrived_at > PRELOAD_TIMEOUT_MIN:
                self.preload(preload_seconds(invocation))
        if is_prompt and eager and not self.is_preloading:
            return self.start(invocation)
        cdef list queue = self.waiting
        invocation.is_prompt, invocation.busy_seconds = is_prompt, 0.0
        cdef bint is_message = invocation.kind == "message"
        if is_message and not is_prompt:
            if len(self.messages or ()) >= QUEUE_MAX or invocation.start_by < self._review_at:
                self._admit(invocation)
        elif not is_prompt and not (
            line.durations.negligible  # the usual case on a hot key, for which there is nothing to estimate
            and not (line.pace or self._queued_seconds)
            and len(queue) < QUEUE_MAX
            and self._review_at <= invocation.arrived_at + invocation.timeout * FLOOD_PART
        ):
            self._admit(invocation)
        if is_message:
            queue = self.messages = self.messages or []
        queue.append(invocation)
        if invocation.chain:
            self._note_chain(invocation)
        if self._line is not None:
            self._line.join(self, len(self.waiting))
        elif len(queue) == 1:
            BaseActivation.wake(self)

    cdef preload(self, double seconds):
        """Let the invocations wait for the head of the key, because one that starts without it needs a task."""
        self.is_preloading = self.state.key.preload(self._end_preload)
        if self.is_preloading:
            self.starter.preloads.add(read_clock() + seconds, BaseActivation._stop_waiting, self)

    def _end_preload(self, future):
        self.state.key.end_preload(future)
        self.starter.preloads.remove(self)
        self._stop_waiting()

    def _stop_waiting(self):
        self.is_preloading = False
        self._start_waiting()
        if self.state.key.preloading is not None:  # its call may have been canceled, so that no deadline ends it
            self.starter.preloads.add(read_clock() + <double>UNUSED_PRELOAD_SECONDS, BaseActivation._drop_preload, self)

    def _drop_preload(self):
        if (loading := self.state.key._take_preload()) is not None:
            loading.cancel()

    def begin_own_turn(self):
        """Keep calls from starting until :meth:`end_own_turn`, just as an uncommitted call would.

        Returns False if the key is busy.
        """
        if self._running or self._uncommitted:
            return False
        self._uncommitted += 1
        return True

    def end_own_turn(self):
        """Let calls in again."""
        self._uncommitted -= 1
        BaseActivation.wake(self)

    cpdef wake(self):
        """Go on with whatever has waited for the key."""
        if (self.waiting or self.messages) and self.is_open and not self.is_preloading:
            self.loop.call_soon(self._start_waiting)
        if self._idle is not None:
            self._idle.set()

    def _start_waiting(self):
        cdef list queue
        cdef BaseInvocation invocation
        # The slice ends this loop, also for a key that keeps casting to itself.
        while self._line is None and (queue := BaseActivation._next_queue(self)) is not None:
            invocation = queue[0]
            if invocation.line.must_wait() and not self._is_awaited_by_thread(invocation.line):
                self._join_line(invocation)
            elif self.pop(queue):
                self.start(invocation)

    cdef take_turn(self, Line line):
        """Start the invocation for which this key has waited in a line."""
        cdef list queue = BaseActivation._next_queue(self)
        cdef BaseInvocation invocation = None if queue is None else queue[0]
        cdef bint may_start = invocation is not None and invocation.line is line and self.pop(queue)
        self._leave_line()
        if may_start:
            line.count_turn(read_clock())
            self.start(invocation)
        if (queue := BaseActivation._next_queue(self)) is not None:
            invocation = queue[0]
            if self._is_awaited_by_thread(invocation.line):
                BaseActivation.wake(self)
            else:
                self._join_line(invocation)
        elif self._timer is not None and not (self.waiting or self.messages):
            self._timer.cancel()  # after a burst, the timers of thousands of keys would start a full collection
            self._timer, self._review_at = None, INFINITY

    cpdef list _next_queue(self):
        """Return the queue whose first invocation is next, if the key is ready for it."""
        cdef list queue = self.waiting
        cdef double overtakes_at
        if self.messages and not queue:
            queue = self.messages
        elif self.messages and self.message_debt <= 0:
            overtakes_at = self.used_at - <double>MESSAGE_WAIT_SECONDS
            if (<BaseInvocation>self.messages[0]).arrived_at <= max((<BaseInvocation>queue[0]).arrived_at, overtakes_at):
                queue = self.messages
        return queue if queue and self.is_open and self.may_start(queue[0]) else None

    cdef bint may_start(self, BaseInvocation invocation) except -1:
        """Return whether the running invocations and the pending commits allow this one to start."""
        if self.is_preloading:
            return False
        if invocation.is_stream:
            return True
        if self._running and not (invocation.is_read and (<BaseInvocation>self._running[0]).is_read):
            return False
        if not self._uncommitted:
            return True
        if not (self.state.is_pipelined and (invocation.is_transaction or invocation.is_read)):
            return False
        return self._uncommitted < QUEUE_MAX and len(self.state.key.queue) < COMMITS_MAX

    cdef bint pop(self, list queue) except -1:
        """Remove the first invocation of a queue, and return whether it should start. Otherwise it is answered."""
        cdef BaseInvocation invocation = queue[0]
        cdef double now = read_clock()
        # How much of its timeout it will have used when it ends.
        cdef double needed = now + invocation.line.durations.total - invocation.start_by + invocation.timeout
        if needed > invocation.timeout * FLOOD_PART:  # otherwise no rule can refuse it
            self._check_turn(invocation, now)
        del queue[0]
        if self._queued_seconds:
            self._queued_seconds = self._queued_seconds - invocation.busy_seconds if self.waiting else 0.0
        return not invocation.is_answered

    # Running

    cdef start(self, BaseInvocation invocation):
        cdef Line line = invocation.line
        cdef Capacity capacity = line.capacity
        if line.threads is not None:
            line.threads.busy += 1
        invocation.started_at, invocation.activation = read_clock(), self
        task = invocation.task = self.starter.start(invocation)
        capacity.spent += invocation.busy_seconds if task is None else read_clock() - invocation.started_at
        if capacity.spent > capacity.tick_seconds:
            capacity.is_full = capacity.spent > SLICE_SECONDS
            capacity.wake()
        if task is not None and invocation.deadline is not None:
            self.deadlines.add(invocation.deadline, self._time_out, invocation)
            if line.durations.resumed > RESUMED_SECONDS_MIN:  # reserve the time that it will need in the loop
                invocation.claimed_seconds = min(line.durations.resumed, self._longest or INFINITY)
                line.free_at = max(line.free_at, invocation.started_at) + invocation.claimed_seconds
                line.is_limited = True

    cdef release(self, BaseInvocation invocation):
        """The code of an invocation has ended. What it leaves behind shares nothing with it any more."""
        invocation.deadline = invocation.call_id = invocation.barrier = None
        invocation.chain, invocation.is_read = (), False
        if invocation.is_stream:
            del self._streams[invocation]
        elif self._running[len(self._running) - 1] is invocation:
            self._running.pop()
        else:
            self._running.remove(invocation)
        cdef double now = read_clock()
        cdef Line line = invocation.line
        invocation.busy_seconds = now - invocation.started_at
        if invocation.kind != "timer":  # a timer does not keep an idle key active
            self.used_at = now
        if line.threads is not None:
            line.threads.busy -= 1
            if line.threads.busy == THREADS_MAX - 1:
                line.capacity.wake()
        if invocation.task is None:  # it has ended in its first step, so nothing has waited for it
            return
        invocation.resumed_seconds += now - invocation.resumed_at
        if invocation.claimed_seconds > invocation.resumed_seconds:  # give back what it has not needed
            line.free_at -= invocation.claimed_seconds - invocation.resumed_seconds
            if line.keys:
                line.capacity.wake()
        invocation.task = None
        self.deadlines.remove(invocation)
        BaseActivation.wake(self)

    cdef measure(self, BaseInvocation invocation, double busy, double total):
        if invocation.kind == "hook":
            return
        cdef Line line = invocation.line
        line.durations.add(busy, total, invocation.resumed_seconds, invocation.started_at + total)
        self._longest = total if total > self._longest else 0.9 * self._longest + 0.1 * total
        if invocation.has_written and line.store is None and self.state.is_stored:
            line.store, line.is_limited = self.state.key.window, True
        if self.messages is None:
            return
        if invocation.kind == "message":
            self.message_debt = min(self.message_debt, 0.0) + busy
        else:
            self.message_debt = max(self.message_debt - busy * MESSAGE_SHARE, -MESSAGE_CREDIT_SECONDS)
