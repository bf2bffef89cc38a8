# distutils: language = c
# cython: linetrace = False
"""Renews Quorate's state in the child of every fork, also of one that Python is not told about.

A host such as uWSGI calls fork(2) and goes on running Python in the child, without the hooks of
``os.register_at_fork``. The C library still calls the handlers in this file. They tell these cases apart:

* Python has announced the fork, or is about to exec a program. Nothing is left to do.
* Python has no other thread, so the interpreter is intact. The child runs our hooks before its next line of Python.
* Python has other threads, such as ours. If one of them held the GIL or waited for it, the child would hang. So the
  handlers make the calls that Python requires around a fork, under uWSGI or if the forking thread has the GIL.

The last case includes a C library that starts a helper program. So the child finalizes no object of the other threads,
and resumes our work only if it goes on to run Python.

Only PyOS_AfterFork_Child() repairs the GIL. The handlers cannot call it if there are subinterpreters, which it deletes.
Holding the GIL during the fork is not enough, because the child would inherit its waiters. So these children can still
hang, and the master logs which option prevents that.

This file imports nothing of Quorate.
"""

import _imp
import os
import sys
import threading  # no-cython-lint: its fork hook has to run before ours, which start threads

from cpython.object cimport PyObject
from libc.stdint cimport int64_t
from libc.stdio cimport fprintf, stderr
from posix.unistd cimport getpid


cdef extern from "Python.h":
    ctypedef struct PyInterpreterState
    ctypedef struct PyThreadState
    ctypedef int PyGILState_STATE

    bint Py_IsInitialized()
    int Py_AddPendingCall(int (*function)(void *) noexcept, void *argument)
    PyObject *PyEval_GetGlobals()
    bint PyGC_Disable()
    bint PyGC_Enable()
    bint PyGILState_Check()
    PyGILState_STATE PyGILState_Ensure()
    void PyGILState_Release(PyGILState_STATE state)
    PyThreadState *PyGILState_GetThisThreadState()
    PyInterpreterState *PyInterpreterState_Get()
    int64_t PyInterpreterState_GetID(PyInterpreterState *interpreter)
    PyInterpreterState *PyInterpreterState_Head()
    PyInterpreterState *PyInterpreterState_Main()
    PyInterpreterState *PyInterpreterState_Next(PyInterpreterState *interpreter)
    PyThreadState *PyInterpreterState_ThreadHead(PyInterpreterState *interpreter)
    void PyOS_BeforeFork()
    void PyOS_AfterFork_Parent()
    void PyOS_AfterFork_Child()
    PyThreadState *PyThreadState_Get()
    PyThreadState *PyThreadState_New(PyInterpreterState *interpreter)
    PyThreadState *PyThreadState_Next(PyThreadState *thread)
    PyThreadState *PyThreadState_Swap(PyThreadState *thread)
    void PyThreadState_Clear(PyThreadState *thread)
    void PyThreadState_Delete(PyThreadState *thread)


cdef extern from "<pthread.h>":
    """
    static __thread int fork_is_announced, fork_plan;
    static __thread PyGILState_STATE fork_gil;
    """
    int pthread_atfork(void (*before)() noexcept, void (*in_parent)() noexcept, void (*in_child)() noexcept)

    # Each thread has its own, because several may fork at once.
    bint fork_is_announced
    int fork_plan
    PyGILState_STATE fork_gil


cdef extern from *:
    """
    static void keep_variables_of(PyThreadState *thread) {
        Py_XINCREF(thread->context);
        Py_XINCREF(thread->dict);
        Py_XINCREF(thread->threading_local_sentinel);
    }

    /* Python tells only the parent's main thread of a pending call. Others see it when they take the GIL. */
    static void notice_pending_call(void) {
    #ifdef Py_GIL_DISABLED
        PyThreadState_Get()->eval_breaker |= 1 << 2; /* _PY_CALLS_TO_DO_BIT, which no public function sets */
    #else
        PyEval_RestoreThread(PyEval_SaveThread());
    #endif
    }
    """
    void notice_pending_call()
    void keep_variables_of(PyThreadState *thread)  # its context variables, and its part of each threading.local


cdef enum:
    DO_NOTHING
    RUN_OWN_HOOKS
    TELL_PYTHON
    TELL_PYTHON_IN_PARENT

cdef tuple EXEC_MODULES = ("subprocess", "multiprocessing.util")  # they fork only to exec a program

own_pid = getpid()

cdef list hooks = [], paused_work = []
cdef int renewed_process = getpid()
cdef int64_t own_interpreter = PyInterpreterState_GetID(PyInterpreterState_Get())
cdef PyThreadState *importing_thread = PyThreadState_Get()  # only compared, because the thread may have ended
cdef object uwsgi = sys.modules.get("uwsgi")
cdef bint is_uwsgi = uwsgi is not None
cdef bint may_warn = hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0  # only the master warns, and only once


cdef bint has_uwsgi_option(str name):
    value = getattr(uwsgi, "opt", {}).get(name, b"false")
    if isinstance(value, list):  # the option was repeated
        value = value[len(value) - 1]
    return not isinstance(value, bytes) or value.lower() not in (b"false", b"off", b"no", b"0")


cdef bint uwsgi_tells_python = has_uwsgi_option("py-call-uwsgi-fork-hooks") and uwsgi.has_threads


def after_fork(hook):
    """Call ``hook`` once in the child of every fork. It starts threads only through :func:`resume_in_child`."""
    hooks.append(hook)


def resume_in_child(function):
    """From a hook: call ``function`` when all hooks have run, unless the child never returns to Python."""
    paused_work.append(function)


cdef void forget_parent() noexcept:
    global renewed_process
    if renewed_process != getpid():
        renewed_process = getpid()
        paused_work.clear()  # a daemon forks twice in a row
        for hook in tuple(hooks):
            run_hook(hook)


cdef void run_hooks() noexcept:
    forget_parent()
    while paused_work:
        run_hook(paused_work.pop(0))


cdef void run_hook(hook) noexcept:
    """An error is printed, and the other hooks still run."""
    hook()


# Forks that Python knows about

def _before_python_fork():
    global fork_is_announced
    fork_is_announced = True


def _after_python_fork():
    global fork_is_announced
    fork_is_announced = False
    if fork_plan == TELL_PYTHON:
        forget_parent()
    else:
        run_hooks()


# All forks. The C library calls these handlers with or without the GIL, so their lines cannot be traced.

cdef void before_fork() noexcept:
    global fork_plan, fork_gil
    if fork_is_announced or not Py_IsInitialized() or PyGILState_GetThisThreadState() == NULL:
        fork_plan = DO_NOTHING
    elif not (is_uwsgi or PyGILState_Check()):
        # Do not wait for the GIL. A library may fork while it holds a mutex for which the GIL's holder waits.
        fork_plan = RUN_OWN_HOOKS
    elif has_subinterpreters():  # Python would delete them in the child
        fork_plan = RUN_OWN_HOOKS
        if may_warn and (has_other_threads() or own_interpreter_may_have_threads()):
            warn_of_hang()
    elif uwsgi_tells_python and PyGILState_Check() and not is_called_by_python():  # it takes the GIL only for workers
        PyOS_BeforeFork()
        fork_plan = TELL_PYTHON_IN_PARENT
    elif not has_other_threads():
        fork_plan = RUN_OWN_HOOKS
    else:
        fork_gil = PyGILState_Ensure()
        if is_starting_program():
            PyGILState_Release(fork_gil)
            fork_plan = DO_NOTHING
        else:
            PyOS_BeforeFork()
            fork_plan = TELL_PYTHON


cdef void after_fork_in_parent() noexcept:
    if fork_plan == TELL_PYTHON:
        PyOS_AfterFork_Parent()
        PyGILState_Release(fork_gil)
    elif fork_plan == TELL_PYTHON_IN_PARENT:
        PyOS_AfterFork_Parent()


cdef void after_fork_in_child() noexcept:
    global own_pid, may_warn
    own_pid = getpid()
    may_warn = False
    if fork_plan == TELL_PYTHON:
        tell_python_in_child()
        Py_AddPendingCall(run_hooks_in_own_interpreter, NULL)
        notice_pending_call()
        PyGILState_Release(fork_gil)
    elif fork_plan == RUN_OWN_HOOKS:
        Py_AddPendingCall(run_hooks_in_own_interpreter, NULL)
    elif fork_plan == TELL_PYTHON_IN_PARENT:
        keep_variables_of_other_threads()
        _imp.release_lock()  # both uWSGI and PyOS_BeforeFork() took it, and Python releases it once


cdef void warn_of_hang() noexcept:
    """Write to uWSGI's log without the GIL."""
    global may_warn
    may_warn = False
    fprintf(
        stderr,
        "quorate: with these uWSGI options, a worker can hang forever if it is forked while a thread is running; "
        "pass --lazy-apps or --single-interpreter\n",
    )


cdef void tell_python_in_child() noexcept:
    """Python deletes the other threads. A finalizer could remove a file or end a connection that the parent uses."""
    cdef bint was_collecting = PyGC_Disable()
    keep_variables_of_other_threads()
    PyOS_AfterFork_Child()
    if was_collecting:
        PyGC_Enable()


cdef void keep_variables_of_other_threads() noexcept:
    cdef PyThreadState *thread = PyInterpreterState_ThreadHead(PyInterpreterState_Main())
    while thread != NULL:
        if thread != PyGILState_GetThisThreadState():
            keep_variables_of(thread)
        thread = PyThreadState_Next(thread)


cdef bint has_other_threads() noexcept:
    cdef PyThreadState *thread = PyGILState_GetThisThreadState()
    return PyInterpreterState_ThreadHead(PyInterpreterState_Main()) != thread or PyThreadState_Next(thread) != NULL


cdef bint own_interpreter_may_have_threads() noexcept:
    """The states that uWSGI prepares for --threads count too, because it is unsafe to inspect them without the GIL."""
    cdef PyInterpreterState *interpreter = find_own_interpreter()
    return interpreter != NULL and PyInterpreterState_ThreadHead(interpreter) != importing_thread


cdef PyInterpreterState *find_own_interpreter() noexcept:
    cdef PyInterpreterState *interpreter = PyInterpreterState_Head()
    while interpreter != NULL and PyInterpreterState_GetID(interpreter) != own_interpreter:
        interpreter = PyInterpreterState_Next(interpreter)
    return interpreter


cdef bint has_subinterpreters() noexcept:
    return own_interpreter != 0 or PyInterpreterState_Head() != PyInterpreterState_Main()


cdef bint is_called_by_python() noexcept:
    return PyGILState_Check() and PyEval_GetGlobals() != NULL


cdef bint is_starting_program() noexcept:
    cdef PyObject *caller_globals = PyEval_GetGlobals()
    return caller_globals != NULL and (<object>caller_globals).get("__name__") in EXEC_MODULES


cdef int run_hooks_in_own_interpreter(void *unused) noexcept:
    """Pending calls run in the main interpreter, but uWSGI loads each further application into a subinterpreter."""
    cdef PyInterpreterState *interpreter = find_own_interpreter()
    cdef PyThreadState *visitor
    cdef PyThreadState *previous
    if interpreter == PyInterpreterState_Get():
        run_hooks()
    elif interpreter != NULL:
        visitor = PyThreadState_New(interpreter)
        previous = PyThreadState_Swap(visitor)
        run_hooks()
        PyThreadState_Clear(visitor)
        PyThreadState_Swap(previous)
        PyThreadState_Delete(visitor)
    return 0


os.register_at_fork(before=_before_python_fork, after_in_parent=_after_python_fork, after_in_child=_after_python_fork)
if pthread_atfork(before_fork, after_fork_in_parent, after_fork_in_child) != 0:
    raise MemoryError()
