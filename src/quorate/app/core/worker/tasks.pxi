# Starts invocations, each with a task and context variables of its own. No other file of app/ uses asyncio's internals.
#
# Many calls return without waiting. A task would double their cost, and an eager task would still add
# about a sixth (bench/micro/test_calls.py). So the first step of an invocation runs at once, in the name of a spare task:
# asyncio.current_task() and timeouts work as usual. If the invocation has to wait, the spare becomes its task for good.
# asyncio documents the two functions that allow this under "Task lifetime support".
#
# A spare serves the next invocation only if the last one has left no trace on it. If the program has a task factory,
# each invocation gets a task from it instead. test_call_is_a_task.py compares both ways with plain tasks.

cdef object ENTER_TASK = _enter_task, LEAVE_TASK = _leave_task, COUNT_WEAK_REFERENCES = weakref.getweakrefcount
cdef object TASK_NAME = "quorate.app invocation"


@cython.final
@cython.internal
cdef class Idle:
    """The future for which a spare task waits. Unlike one of asyncio's, it can wake its task without a delay."""

    cdef public bint _asyncio_future_blocking
    cdef readonly object _loop
    cdef object wake_task  # None unless the task waits
    cdef bint is_lent  # an invocation makes its first step, so the task counts as running
    cdef bint is_cancelled

    def add_done_callback(self, callback, *, context=None):
        """See ``asyncio.Future``."""
        self.wake_task = callback

    def cancel(self, msg=None):
        """Return False. The task then keeps the request for its next step, as it does while it runs."""
        self.is_cancelled = True
        if not self.is_lent:
            self._loop.call_soon(self.wake)
        return False

    def result(self):
        """See ``asyncio.Future``."""

    cpdef wake(self):
        """Let the task make a step. No task may be running."""
        wake_task, self.wake_task = self.wake_task, None
        if wake_task is not None:
            wake_task(self)


@cython.internal
cdef class InvocationCoroutine(Awaitable):
    """What a task runs for an invocation."""

    cdef BaseInvocation invocation

    cdef object resume(self, object value, object error):
        cdef BaseInvocation invocation = self.invocation
        invocation.resumed_at = read_clock()
        try:
            value = invocation.step(value, error)
        finally:
            self.awaiting = invocation.awaiting
        if self.awaiting is not None:
            invocation.resumed_seconds += read_clock() - invocation.resumed_at
        return value

    def __getattr__(self, str name):
        """Debuggers, AnyIO and task factories inspect the coroutine of a task."""
        if name.startswith("cr_") and self.invocation is not None and self.invocation.awaiting is not None:
            return getattr(self.invocation.awaiting, name)
        if name in ("cr_running", "cr_suspended"):
            return False
        if name in ("cr_frame", "cr_await"):
            return None
        if name == "cr_state":  # inspect.getcoroutinestate() reads only this
            return "CORO_CLOSED"
        if name in ("__name__", "__qualname__") and self.invocation is not None and self.invocation.name is not None:
            return self.invocation.name if self.invocation.method is None else self.invocation.method.path
        raise AttributeError(name)


@cython.final
cdef class Spare(InvocationCoroutine):
    """The coroutine of a spare task: it idles until it adopts an invocation that has made its first step."""

    cdef Idle idle
    cdef object variables  # the context variables of the invocation
    cdef object first  # what the first step has yielded
    cdef bint has_first, is_taken

    cdef object step(self, object value, object error):
        if self.has_first and (error is None or isinstance(error, asyncio.CancelledError)):
            first, self.first, self.has_first = self.first, None, False
            if error is not None:  # the task will pass the request on to what it waits for
                task = asyncio.current_task()
                task.cancel(*error.args[:1])
                task.uncancel()
            return self.hand_to_task(first)
        if self.invocation is not None:
            PyContext_Enter(self.variables)
            try:
                return self.resume(value, error)
            finally:
                PyContext_Exit(self.variables)
        if error is None and not self.is_taken:
            return self.hand_to_task(self.idle)
        self.awaiting, self.is_taken = None, True
        if error is not None:
            raise error

    cdef object hand_to_task(self, object awaited):
        if awaited is self.idle or asyncio.isfuture(awaited):
            awaited._asyncio_future_blocking = True  # as Future.__await__ sets it; another task may have reset it
        self.awaiting = True
        return awaited

    def get_context(self):
        """Replaces the method of the task, whose own variables no invocation uses."""
        return contextvars.Context() if self.variables is None else self.variables


make_awaitable(Spare)


@cython.final
@cython.internal
cdef class FromFactory(InvocationCoroutine):
    """The coroutine of an invocation whose task comes from the program's task factory."""

    cdef object error  # why the invocation must end without running
    cdef bint has_started

    cdef object step(self, object value, object error):
        if not self.has_started:
            self.has_started, error, self.error = True, self.error if error is None else error, None
            PyContextVar_Set(CURRENT, self.invocation)  # also for an invocation that ends at once
        return self.resume(value, error)

    def _end_unstarted(self, task):
        """The factory may have wrapped this coroutine in one that was canceled before its start, or has raised."""
        if not self.has_started:
            self.error = asyncio.CancelledError() if task.cancelled() else task.exception() or asyncio.CancelledError()
            self.invocation.task = asyncio.Task(self, loop=task.get_loop())


make_awaitable(FromFactory)


@cython.final
cdef class Starter:
    """Starts a worker's invocations, each in a copy of ``variables``. It bypasses only the task factory ``neutral``."""

    cdef readonly object task  # of the spare
    cdef Spare spare
    cdef dict attributes  # of that task
    cdef Py_ssize_t weak_references  # that asyncio has to it
    cdef object get_name
    cdef object loop, variables, neutral
    cdef object entered  # the task that asyncio takes for the current one, or None
    cdef bint is_series
    cdef Deadlines preloads  # apart from those of calls, because each expiry of the timer checks all its deadlines

    def __init__(self, loop, variables, neutral=None):
        self.loop, self.variables, self.neutral, self.preloads = loop, variables, neutral, Deadlines(loop)

    cpdef bint has_factory(self) except -1:
        """Return whether the program has installed a task factory."""
        factory = self.loop.get_task_factory()
        return factory is not self.neutral and factory is not None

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
        if invocation.activation is not None and self.has_factory():
            return self.start_from_factory(invocation)
        cdef Spare spare = self.spare
        if spare is None or self.is_cancelled():
            spare = self.new_spare()
        task, variables = self.task, PyContext_Copy(self.variables)
        if self.entered is not task:
            self.leave()
            ENTER_TASK(self.loop, task)
            self.entered = task
        spare.invocation, spare.variables, spare.idle.is_lent = invocation, variables, True
        cdef Py_ssize_t references = Py_REFCNT(task)
        try:
            PyContext_Enter(variables)
            try:
                awaited = invocation.step(None, None)
            finally:
                PyContext_Exit(variables)
            is_kept = Py_REFCNT(task) != references
        finally:
            spare.idle.is_lent = False
            if invocation.awaiting is None:
                spare.invocation = None
            if not self.is_series:
                self.leave()
        if invocation.awaiting is not None:
            spare.first, spare.has_first = awaited, True
        elif not (is_kept or self.is_cancelled() or self.has_trace()):
            spare.variables = None
            return None
        self.leave()
        spare.is_taken, self.spare, self.task, self.get_name = True, None, None, None
        spare.idle.wake()  # a task that is not idle yet has its first step in the loop's queue
        return None if spare.invocation is None else task

    cdef Spare new_spare(self):
        cdef Spare spare = Spare.__new__(Spare)
        spare.idle = Idle.__new__(Idle)
        spare.idle._loop = self.loop
        task = self.task = self.variables.copy().run(asyncio.Task, spare, loop=self.loop, name=TASK_NAME)
        task.get_context = spare.get_context
        self.spare, self.attributes, self.weak_references = spare, None, COUNT_WEAK_REFERENCES(task)
        return spare

    cdef bint is_cancelled(self) except -1:
        if self.spare.awaiting is None:  # canceling a task that has not had its first step leaves only a flag
            return self.spare.is_taken or self.task._must_cancel
        return self.spare.idle.is_cancelled

    cdef bint has_trace(self) except -1:
        """Return whether code has given the spare task a name, a callback, an attribute or a weak reference."""
        if self.attributes is None:
            self.attributes, self.get_name = PyObject_GenericGetDict(self.task, NULL), self.task.get_name
        return (
            len(self.attributes) > 1  # get_context is ours
            or self.get_name() is not TASK_NAME
            or self.task._callbacks
            or <Py_ssize_t>COUNT_WEAK_REFERENCES(self.task) != self.weak_references
        )

    cdef object start_from_factory(self, BaseInvocation invocation):
        cdef FromFactory coroutine = FromFactory.__new__(FromFactory)
        coroutine.invocation = invocation
        self.leave()
        invocation.take_key()
        variables = PyContext_Copy(self.variables)
        try:
            task = variables.run(self.loop.create_task, coroutine)
        except Exception as error:
            coroutine.error, task = error, variables.run(asyncio.Task, coroutine, loop=self.loop)
        if not coroutine.has_started:
            task.add_done_callback(coroutine._end_unstarted, context=variables)
        elif invocation.awaiting is None:  # the factory is eager
            return None
        invocation.resumed_seconds = 0.0  # the caller counts the time so far
        return task
