# Starts invocations, each with clean context variables. No other file of app/ uses asyncio's internals.
#
# Many calls return without waiting. A task would double their cost, and the eager task of Python 3.12 would still add
# about a sixth (bench/test_calls.py). So the first step of an invocation runs at once, in the name of a spare task:
# asyncio.current_task() and timeouts work as usual. If the invocation has to wait, the spare becomes its task for good.
# asyncio documents the two functions that allow this under "Task lifetime support".

cdef object ENTER_TASK = _enter_task, LEAVE_TASK = _leave_task


@cython.final
cdef class Spare(Awaitable):
    """The coroutine of a spare task: it idles until it adopts an invocation that has made its first step."""

    cdef BaseInvocation invocation
    cdef object variables  # the context variables of the adopted invocation
    cdef object idle  # the future for which the task waits until then
    cdef object first  # what the first step has yielded
    cdef bint has_first, is_idling

    cdef object step(self, object value, object error):
        if self.variables is None:
            if error is None:
                self.is_idling = True
                return self.hand_to_task(self.idle)
            self.awaiting = None
            self.idle.cancel()
            raise error
        if self.has_first:
            first, self.first, self.has_first = self.first, None, False
            if error is None or (asyncio.isfuture(first) and first.cancel()):  # as Task.cancel() does
                return self.hand_to_task(first)
        cdef BaseInvocation invocation = self.invocation
        invocation.resumed_at = read_clock()
        PyContext_Enter(self.variables)
        try:
            value = invocation.step(value, error)
        finally:
            PyContext_Exit(self.variables)
        self.awaiting = invocation.awaiting
        if self.awaiting is not None:
            invocation.resumed_seconds += read_clock() - invocation.resumed_at
        return value

    cdef object hand_to_task(self, object awaited):
        if asyncio.isfuture(awaited):
            awaited._asyncio_future_blocking = True  # as Future.__await__ sets it; another task may have reset it
        self.awaiting = True
        return awaited

    def __getattr__(self, str name):
        """Debuggers and AnyIO inspect the coroutine of a task."""
        if name.startswith("cr_") and self.invocation is not None and self.invocation.awaiting is not None:
            return getattr(self.invocation.awaiting, name)
        if name in ("cr_running", "cr_suspended"):
            return False
        if name in ("cr_frame", "cr_await"):
            return None
        raise AttributeError(name)


make_awaitable(Spare)


@cython.final
cdef class Starter:
    """Runs the first steps of a worker's invocations, each in a copy of ``variables``."""

    cdef readonly object task  # of the spare
    cdef Spare spare
    cdef object loop, variables
    cdef object entered  # the task that asyncio takes for the current one, or None
    cdef bint is_series
    cdef Deadlines preloads  # apart from those of calls, because each expiry of the timer checks all its deadlines

    def __init__(self, loop, variables):
        self.loop, self.variables, self.preloads = loop, variables, Deadlines(loop)

    cdef void begin_series(self) noexcept:
        """Let the spare stay the current task between starts, until ``end_series``."""
        self.is_series = True

    cdef end_series(self):
        self.is_series = False
        self.leave()

    cdef leave(self):
        if self.entered is not None:
            task, self.entered = self.entered, None
            LEAVE_TASK(self.loop, task)

    cdef object start(self, BaseInvocation invocation):
        """Return the task of the invocation, or None if it has ended in its first step. No task may be running."""
        cdef Spare spare = self.spare
        # Cancelling a task that has not had its first step leaves only a flag.
        if spare is None or spare.idle.done() or (not spare.is_idling and self.task._must_cancel):
            spare = self.spare = Spare.__new__(Spare)
            spare.idle = self.loop.create_future()
            self.task = self.variables.copy().run(asyncio.Task, spare, loop=self.loop, name="quorate.app invocation")
        task, variables, spare.invocation = self.task, PyContext_Copy(self.variables), invocation
        if self.entered is not task:
            self.leave()
            ENTER_TASK(self.loop, task)
            self.entered = task
        cdef Py_ssize_t references = Py_REFCNT(task)
        try:
            PyContext_Enter(variables)
            try:
                awaited = invocation.step(None, None)
            finally:
                PyContext_Exit(variables)
            is_kept = Py_REFCNT(task) != references
        finally:
            if not self.is_series:
                self.leave()
        if invocation.awaiting is None:
            spare.invocation = None
            if is_kept:  # the code has kept its task, and might cancel it later
                spare.idle.cancel()
            return None
        spare.variables, spare.first, spare.has_first = variables, awaited, True
        if not spare.idle.done():
            spare.idle.set_result(None)
        self.spare = self.task = None
        return task
