# distutils: language = c
# cython: auto_pickle=False
"""Copies the stack of another thread, which Python code cannot do safely.

A frame points into the memory of its thread. If that thread returns from a function while another one reads the frame,
the reader uses freed memory. So the thread must not run during the copy. This module keeps the GIL meanwhile, or pauses
all other threads if Python has no GIL. In both cases the copy must run no Python code, which could release the GIL or
wait for a paused thread.
"""

cimport cython
from cpython.version cimport PY_VERSION_HEX

import sys


cdef extern from "Python.h":
    """
    #if defined(Py_GIL_DISABLED) && PY_VERSION_HEX >= 0x030E0000
    /* These are private, but exported since 3.14, because asyncio needs them to read the tasks of other threads. */
    PyAPI_FUNC(void) _PyEval_StopTheWorld(PyInterpreterState *interpreter);
    PyAPI_FUNC(void) _PyEval_StartTheWorld(PyInterpreterState *interpreter);
    #define CAN_PAUSE_THREADS 1
    #define pause_other_threads() _PyEval_StopTheWorld(PyInterpreterState_Get())
    #define resume_other_threads() _PyEval_StartTheWorld(PyInterpreterState_Get())
    #else
    #define CAN_PAUSE_THREADS 0
    #define pause_other_threads()
    #define resume_other_threads()
    #endif

    static PyObject *frame_of_paused_thread(unsigned long thread_id) {
        PyThreadState *thread = PyInterpreterState_ThreadHead(PyInterpreterState_Get());
        while (thread && thread->thread_id != thread_id) thread = PyThreadState_Next(thread);
        PyFrameObject *frame = thread ? PyThreadState_GetFrame(thread) : NULL;
        return frame ? (PyObject *)frame : Py_NewRef(Py_None);
    }

    #define code_of_frame(frame) ((PyObject *)PyFrame_GetCode((PyFrameObject *)(frame)))
    #define line_of_instruction(code, offset) PyCode_Addr2Line((PyCodeObject *)(code), offset)
    """
    const bint CAN_PAUSE_THREADS
    void pause_other_threads() noexcept
    void resume_other_threads() noexcept
    object frame_of_paused_thread(unsigned long thread_id)
    object code_of_frame(object frame)  # reading f_code would run audit hooks, which may be Python code
    int line_of_instruction(object code, int offset) noexcept
    bint PyGC_Disable() noexcept
    bint PyGC_Enable() noexcept

cdef enum:
    INSTRUCTION_BYTES = 2


@cython.final
cdef class FrameCopy:
    """The code and the globals of a frame, which is all that ``traceback`` reads. It holds no local variables."""

    cdef readonly object f_code, f_globals
    cdef int offset  # of the current instruction

    cdef int line(self) noexcept:
        """Return the current line. The jump at the end of a loop may have none, so it gets the line before it."""
        cdef int offset = self.offset
        while offset >= 0 and line_of_instruction(self.f_code, offset) < 0:
            offset -= INSTRUCTION_BYTES
        return line_of_instruction(self.f_code, offset)  # for a negative offset, the first line of the function


def copy_stack(thread_id):
    """Return each frame of a thread with its line number, innermost first. An unknown thread has no frames."""
    frames = copy_during_pause(thread_id) if CAN_PAUSE_THREADS else copy_under_gil(thread_id)
    return [(frame, (<FrameCopy>frame).line()) for frame in frames]


cdef list copy_under_gil(thread_id):
    # Reading f_back allocates. Before Python 3.12, that can start a garbage collection, which runs finalizers.
    cdef bint was_collecting = False
    if PY_VERSION_HEX < 0x030C0000:
        was_collecting = PyGC_Disable()
    try:
        return copy_frames(sys._current_frames().get(thread_id))
    finally:
        if was_collecting:
            PyGC_Enable()


cdef list copy_during_pause(unsigned long thread_id):
    # sys._current_frames() has a pause of its own. A generator that yielded between the two would lose its callers.
    pause_other_threads()
    try:
        return copy_frames(frame_of_paused_thread(thread_id))
    finally:
        resume_other_threads()


cdef list copy_frames(frame):
    cdef FrameCopy copy
    cdef list copies = []
    while frame is not None:
        copy = FrameCopy.__new__(FrameCopy)
        copy.f_code, copy.f_globals, copy.offset = code_of_frame(frame), frame.f_globals, frame.f_lasti
        copies.append(copy)
        frame = frame.f_back
    return copies
