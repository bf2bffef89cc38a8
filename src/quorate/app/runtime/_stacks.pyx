# distutils: language = c
# cython: auto_pickle=False
"""Copies the stack of another thread, which Python code cannot do safely.

The frames of ``sys._current_frames()`` point into the memory of their thread. If that thread returns from a function
while one of them is being read, the reader uses freed memory. So that thread must not run during the copy:

- Compiled code keeps the GIL as long as it runs no Python code.
- Before Python 3.12, any allocation can start a garbage collection, whose finalizers may release the GIL. Reading
  ``f_back`` allocates, so the collector is disabled meanwhile.
- Free-threaded Python has to pause all other threads. It exports the function for that since 3.14.
"""

cimport cython
from cpython.version cimport PY_VERSION_HEX

import sys


cdef extern from "Python.h":
    """
    #if defined(Py_GIL_DISABLED) && PY_VERSION_HEX >= 0x030E0000
    PyAPI_FUNC(void) _PyEval_StopTheWorld(PyInterpreterState *interpreter);
    PyAPI_FUNC(void) _PyEval_StartTheWorld(PyInterpreterState *interpreter);
    #define pause_other_threads() _PyEval_StopTheWorld(PyInterpreterState_Get())
    #define resume_other_threads() _PyEval_StartTheWorld(PyInterpreterState_Get())
    #else
    #define pause_other_threads()
    #define resume_other_threads()
    #endif
    #define code_of_frame(frame) ((PyObject *)PyFrame_GetCode((PyFrameObject *)(frame)))
    """
    void pause_other_threads() noexcept
    void resume_other_threads() noexcept
    object code_of_frame(object frame)  # reading f_code would call audit hooks, which may be Python code
    bint PyGC_Disable() noexcept
    bint PyGC_Enable() noexcept


@cython.final
cdef class FrameCopy:
    """The parts of a frame that say where it is, under their names in a frame. It holds no local variables."""

    cdef readonly object f_code, f_globals


def copy_stack(thread_id):
    """Return each frame of a thread with its line number, innermost first. An unknown thread has no frames."""
    cdef bint has_disabled_collector = PY_VERSION_HEX < 0x030C0000 and PyGC_Disable()
    try:
        # This dict outlives the pause, because freeing a frame may run the finalizers of its variables.
        frames_by_thread = sys._current_frames()
        innermost = frames_by_thread.get(thread_id)
        pause_other_threads()
        try:
            return copy_frames(innermost)
        finally:
            resume_other_threads()
    finally:
        if has_disabled_collector:
            PyGC_Enable()


cdef list copy_frames(frame):
    cdef FrameCopy copy
    cdef list stack = []
    while frame is not None:
        copy = FrameCopy.__new__(FrameCopy)
        copy.f_code, copy.f_globals = code_of_frame(frame), frame.f_globals
        stack.append((copy, frame.f_lineno))
        frame = frame.f_back
    return stack
