# distutils: language = c
# cython: auto_pickle=False
"""Copies the stack of another thread, which Python code cannot do safely.

A frame points into the memory of its thread. If that thread returns from a function while another one reads the frame,
the reader uses freed memory. So the thread must not run during the copy. This module keeps the GIL meanwhile, or pauses
all other threads if Python has no GIL. In both cases the copy must run no Python code, which could release the GIL or
wait for a paused thread.
"""

cimport cython

import sys


cdef extern from "Python.h":
    """
    #include "frameobject.h"

    #ifdef Py_GIL_DISABLED
    /* These are private, but exported, because asyncio needs them to read the tasks of other threads. */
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

    static PyObject *frame_or_none(PyFrameObject *frame) {
        return frame || PyErr_Occurred() ? (PyObject *)frame : Py_NewRef(Py_None);
    }

    static PyObject *frame_of_paused_thread(unsigned long thread_id) {
        PyThreadState *thread = PyInterpreterState_ThreadHead(PyInterpreterState_Get());
        while (thread && thread->thread_id != thread_id) thread = PyThreadState_Next(thread);
        return frame_or_none(thread ? PyThreadState_GetFrame(thread) : NULL);
    }

    /* A frame's attributes would be simpler, but reading them may run audit hooks or wait for the lock of types. */
    #define code_of_frame(frame) ((PyObject *)PyFrame_GetCode((PyFrameObject *)(frame)))
    #define globals_of_frame(frame) PyFrame_GetGlobals((PyFrameObject *)(frame))
    #define offset_of_frame(frame) PyFrame_GetLasti((PyFrameObject *)(frame))
    #define caller_of_frame(frame) frame_or_none(PyFrame_GetBack((PyFrameObject *)(frame)))
    #define line_of_instruction(code, offset) PyCode_Addr2Line((PyCodeObject *)(code), offset)
    """
    const bint CAN_PAUSE_THREADS
    void pause_other_threads() noexcept
    void resume_other_threads() noexcept
    object frame_of_paused_thread(unsigned long thread_id)
    object code_of_frame(object frame)
    object globals_of_frame(object frame)
    int offset_of_frame(object frame) noexcept
    object caller_of_frame(object frame)
    int line_of_instruction(object code, int offset) noexcept

cdef enum:
    INSTRUCTION_BYTES = 2


@cython.final
cdef class FrameCopy:
    """The code and the globals of a frame, which is enough to print it. It holds no local variables."""

    cdef readonly object f_code, f_globals
    cdef int offset  # of the current instruction

    cdef int line(self) noexcept:
        """Return the current line. For an instruction without one, such as a loop's jump, use an earlier one's."""
        cdef int offset = self.offset
        while offset >= 0 and line_of_instruction(self.f_code, offset) < 0:
            offset -= INSTRUCTION_BYTES
        return line_of_instruction(self.f_code, offset)  # for a negative offset, the first line of the function


def copy_stack(thread_id):
    """Return each frame of a thread with its line number, innermost first. An unknown thread has no frames."""
    frames = copy_during_pause(thread_id) if CAN_PAUSE_THREADS else copy_under_gil(thread_id)
    return [(frame, (<FrameCopy>frame).line()) for frame in frames]


cdef list copy_under_gil(thread_id):
    return copy_frames(sys._current_frames().get(thread_id))


cdef list copy_during_pause(unsigned long thread_id):
    # Not sys._current_frames(): threads resume when it returns, and a generator that then yields loses its callers.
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
        copy.f_code, copy.f_globals, copy.offset = code_of_frame(frame), globals_of_frame(frame), offset_of_frame(frame)
        copies.append(copy)
        frame = caller_of_frame(frame)
    return copies
