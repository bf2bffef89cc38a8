# The hot path of a run's event loop: the code that every outcome passes through. workflows/replay/loop.py has the rest.

cdef extern from *:
    """
    /* These replace a hook of sys.set_asyncgen_hooks() and return the former one. None stands for no hook. The public
       functions would add a tenth to a step's cost, so the thread state is written directly if its layout is known. */
    #if PY_VERSION_HEX < 0x03100000 && !defined(QUORATE_PORTABLE)
    static PyObject *quorate_swap_hook(PyObject **hook, PyObject *next) {
        PyObject *former = *hook;
        *hook = next == Py_None ? NULL : Py_NewRef(next);
        return former == NULL ? Py_NewRef(Py_None) : former;
    }
    #define swap_first_iteration(hook) quorate_swap_hook(&PyThreadState_Get()->async_gen_firstiter, hook)
    #define swap_finalizer(hook) quorate_swap_hook(&PyThreadState_Get()->async_gen_finalizer, hook)
    #else
    static PyObject *quorate_swap_hook(Py_ssize_t position, PyObject *next) {
        PyObject *former = NULL, *result = NULL, *hooks = PyObject_CallNoArgs(PySys_GetObject("get_asyncgen_hooks"));
        if (hooks == NULL) return NULL;
        result = PyObject_CallFunctionObjArgs(PySys_GetObject("set_asyncgen_hooks"),
                                              position == 0 ? next : PyTuple_GetItem(hooks, 0),
                                              position == 1 ? next : PyTuple_GetItem(hooks, 1), NULL);
        if (result != NULL) former = Py_NewRef(PyTuple_GetItem(hooks, position));
        Py_XDECREF(result);
        Py_DECREF(hooks);
        return former;
    }
    #define swap_first_iteration(hook) quorate_swap_hook(0, hook)
    #define swap_finalizer(hook) quorate_swap_hook(1, hook)
    #endif

    /* What sys._getframe() and sys.exception() return. */
    static PyObject *quorate_innermost_frame(void) {
        PyObject *frame = (PyObject *)PyEval_GetFrame();
        return Py_NewRef(frame == NULL ? Py_Ellipsis : frame);
    }
    static PyObject *quorate_handled_error(void) {
        PyObject *error = PyErr_GetHandledException();
        return error == NULL ? Py_NewRef(Py_None) : error;
    }
    """
    object quorate_innermost_frame()
    object quorate_handled_error()
    object swap_first_iteration(object hook)
    object swap_finalizer(object hook)

cdef object SET_RUNNING_LOOP = asyncio._set_running_loop, CURRENT_TASK = asyncio.current_task
cdef object GET_FRAME = sys._getframe

# The most callbacks between two outcomes. Without a limit, polling with asyncio.sleep(0) would block the worker.
CALLBACKS_MAX = 200_000
cdef str KEEPS_YIELDING = "run() keeps yielding without a step: wait for a step, a signal or self.sleep() instead"


@cython.final
cdef class Callback:
    """A cheaper replacement for ``asyncio.Handle``."""

    def cancel(self):
        """See ``asyncio.Handle``."""
        self.function = self.arguments = None

    def cancelled(self):
        """See ``asyncio.Handle``."""
        return self.function is None


cdef class BaseRunLoop:
    """An event loop that runs its callbacks only inside :meth:`drain`."""

    _create_other_task = _call_watched = _close_generator = call_exception_handler = abstract

    def __init__(self, outer, refuse, start_timer, int64_t seed):
        self.outer, self.refuse, self._start_timer, self._next_hash = outer, refuse, start_timer, seed
        self.callbacks_max = CALLBACKS_MAX
        self.tasks, self.failed, self.watchers, self._ready = {}, [], [], []

    cdef enter(self):
        """Make this loop the thread's running loop, in place of the worker's loop, until :meth:`leave`."""
        self.outer_task = CURRENT_TASK(self.outer)
        self.outer_frame, self._outer_error = quorate_innermost_frame(), quorate_handled_error()
        if self.outer_task is not None:  # a thread has one current task for all loops
            LEAVE_TASK(self.outer, self.outer_task)
        SET_RUNNING_LOOP(self)
        self.outer_finalizer = swap_finalizer(self._close_generator)
        self.outer_first_iteration = swap_first_iteration(None)

    cdef leave(self):
        task = self.outer_task
        swap_first_iteration(self.outer_first_iteration)
        swap_finalizer(self.outer_finalizer)
        self.outer_task = self.outer_first_iteration = self.outer_finalizer = self.outer_frame = self._outer_error = None
        SET_RUNNING_LOOP(self.outer)
        if task is not None:
            ENTER_TASK(self.outer, task)

    cpdef drain(self):
        """Run callbacks until all asyncio tasks of this loop wait."""
        cdef bint is_entered = self.outer_frame is not None
        ready = self._ready
        if not is_entered:
            self.enter()
        self.is_draining = True
        try:
            for _ in range(self.callbacks_max):
                if self._done >= len(ready):
                    return
                handle, ready[self._done] = ready[self._done], None
                self._done += 1
                try:
                    if type(handle) is Callback:
                        self.run(<Callback>handle)
                    elif not handle.cancelled():
                        handle._run()
                except (SystemExit, KeyboardInterrupt) as error:
                    self.refuse(f"an asyncio task of run() raised {error!r}")
            self.refuse(KEEPS_YIELDING)
        finally:
            del ready[: self._done]
            self.is_draining, self.has_error, self._done = False, False, 0
            if not is_entered:
                self.leave()

    cdef run(self, Callback callback):
        function = callback.function
        if function is None:
            return
        PyContext_Enter(callback.variables)
        try:
            PyObject_CallObject(function, callback.arguments)
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as error:
            self.call_exception_handler({"message": f"the callback {function!r} has raised", "exception": error})
        finally:
            PyContext_Exit(callback.variables)

    def call_soon(self, callback, *arguments, context=None):
        """Schedule a callback for the next :meth:`drain`."""
        if self.watchers or self._interrupted is not None:
            return self._call_watched(callback, arguments, context)
        cdef Callback handle = Callback.__new__(Callback)
        handle.function, handle.arguments = callback, arguments
        handle.variables = PyContext_CopyCurrent() if context is None else context
        self._ready.append(handle)
        return handle

    cpdef create_future(self):
        """Return a future of this loop."""
        return FUTURE(loop=self)

    def create_task(self, coroutine, **options):
        """Start an asyncio task in this loop."""
        if self.tasks:
            task = self._create_other_task(coroutine, options)
        else:
            # This is the first task, that of run() itself. Other tasks need a reproducible hash, so that sets of them
            # have the same order in each replay. This one is never in such a set, so it can be a plain asyncio.Task,
            # which is faster.
            task = asyncio.Task(coroutine, loop=self, **options)
        self.tasks[task] = None
        task.add_done_callback(self._remove_task)
        return task

    cpdef close(self):
        """Drop the loop's references to the run. Call this when all of its asyncio tasks have ended."""
        self.refuse, self._start_timer, self.failed = str, None, []

    def get_debug(self):
        """Return False."""
        return False

    def _remove_task(self, task):
        del self.tasks[task]
        if task._log_traceback and not self.is_quiet:
            self.failed.append(task)
            self.has_error = True
