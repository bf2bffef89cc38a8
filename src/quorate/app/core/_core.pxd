# The core's classes whose fields the compiled modules of workflows/ access directly.

cimport cython
from libc.stdint cimport int64_t, uint8_t

# Where each field of JournalEntry and RunRecord is in the struct's `slots` array. runs/records.pxi fills these tables.
cdef uint8_t[32] ENTRY_AT "ENTRY_AT"
cdef uint8_t[32] RECORD_AT "RECORD_AT"

cdef extern from *:
    """
    typedef struct { PyObject_HEAD PyObject *slots[]; } Record;
    typedef Record JournalEntryRecord, RunRecordRecord;
    """
    ctypedef class quorate.app.core.records.runs.JournalEntry [object JournalEntryRecord, check_size ignore]:
        cdef object kind "slots[ENTRY_AT[0]]", name "slots[ENTRY_AT[1]]"
        cdef object started "slots[ENTRY_AT[2]]", line "slots[ENTRY_AT[3]]"
        cdef object digest "slots[ENTRY_AT[4]]", arguments "slots[ENTRY_AT[5]]"
        cdef object is_compensation "slots[ENTRY_AT[6]]", position "slots[ENTRY_AT[7]]"
        cdef object ended "slots[ENTRY_AT[8]]", value "slots[ENTRY_AT[9]]"
        cdef object error "slots[ENTRY_AT[10]]", attempts "slots[ENTRY_AT[11]]"
        cdef object until "slots[ENTRY_AT[12]]", shape "slots[ENTRY_AT[13]]"
        cdef object generation "slots[ENTRY_AT[14]]", resumed "slots[ENTRY_AT[15]]"
        cdef object shares_commit "slots[ENTRY_AT[16]]", failures "slots[ENTRY_AT[17]]"
        cdef object epoch "slots[ENTRY_AT[18]]", is_alone "slots[ENTRY_AT[19]]"
        cdef object level "slots[ENTRY_AT[20]]", rounds "slots[ENTRY_AT[21]]"
        cdef object runner "slots[ENTRY_AT[22]]"

    ctypedef class quorate.app.core.records.runs.RunRecord [object RunRecordRecord, check_size ignore]:
        cdef object incarnation "slots[RECORD_AT[0]]", is_waiting "slots[RECORD_AT[1]]"
        cdef object ended "slots[RECORD_AT[2]]", version "slots[RECORD_AT[3]]"
        cdef object started "slots[RECORD_AT[4]]", headers "slots[RECORD_AT[5]]"
        cdef object patches "slots[RECORD_AT[6]]", patch_marks "slots[RECORD_AT[7]]"
        cdef object parents "slots[RECORD_AT[8]]", timer "slots[RECORD_AT[9]]"
        cdef object admitted "slots[RECORD_AT[10]]", has_results "slots[RECORD_AT[11]]"
        cdef object cancel "slots[RECORD_AT[12]]", deadline "slots[RECORD_AT[13]]"
        cdef object generation "slots[RECORD_AT[14]]", has_ignored_cancel "slots[RECORD_AT[15]]"
        cdef object limit "slots[RECORD_AT[16]]", is_queued "slots[RECORD_AT[17]]"
        cdef object begins "slots[RECORD_AT[18]]", status "slots[RECORD_AT[19]]"


cdef class Steps:  # steps.pxi
    cdef object awaiting  # the iterator being awaited; None before the start and after the end

    cdef object proceed(self, object value)
    cdef object recover(self, object error)
    cdef object wait(self, object awaitable)
    cdef object step(self, object value, object error)


cdef class Context(Steps):  # context.pxi
    cdef public object name
    cdef public object runtime  # set when the code starts
    cdef public object deadline  # a time, or None
    cdef public tuple chain  # the components that wait for this code, outermost first; a call to one would deadlock
    cdef public object task  # the asyncio task; None until the code first suspends
    cdef public object call_id
    cdef public object barrier  # set if the code can see changes that are not durable yet; waits until they are
    cdef public object refusal  # why the code's writes are refused
    cdef public int open_calls  # how many of the code's nested idempotent calls may still be running
    cdef public bint is_read, is_stream, has_called, has_written


@cython.final
cdef class StepContext(Context):  # context.pxi
    cdef public object program, run_id, attempt
    cdef public tuple step  # the incarnation, the key and the generation, from which the step's id is made on demand
    cdef public object mistake  # the text and line of an error in the step's code that leaves the run stuck
    cdef public object emit  # adds an encoded item to an output; None unless the workflow has outputs
    cdef public object starts  # counts the tasks that the step has started, by name and arguments; or None
    cdef public object transaction  # set if the step has transaction=


@cython.final
cdef class Deadlines:  # deadlines.pxi
    cdef readonly object loop
    cdef readonly dict _waiting
    cdef double next_at
    cdef object timer

    cpdef add(self, double at, function, argument)
    cdef hasten(self, object argument, double at)
    cpdef remove(self, argument)
    cdef set_timer(self, double at)


@cython.final
cdef class Callback:  # runs/loop.pxi
    cdef object function, variables
    cdef tuple arguments


cdef class BaseRunLoop:  # runs/loop.pxi
    cdef readonly dict tasks  # the unfinished tasks, in the order of their creation
    cdef readonly list failed  # the tasks that have ended with an exception that was not retrieved by then
    cdef readonly list watchers
    cdef readonly object outer_frame  # while the code runs: the innermost frame of the worker
    cdef public double now
    cdef public bint is_draining, is_quiet, tracks_clean_up
    cdef public bint has_error  # whether, in this drain, a task has raised an error or was canceled because of one
    cdef readonly object refuse, _start_timer
    # The hash of the next task. Each run has its own seed, because asyncio keeps the tasks of all loops in one set.
    cdef public int64_t _next_hash
    cdef public list _interrupted  # the callbacks of canceled futures that have yet to be sorted, or None
    cdef readonly list _ready
    cdef readonly Py_ssize_t _done  # how many callbacks at the front of _ready have been taken
    cdef readonly object _outer_error
    cdef object outer, outer_task, outer_first_iteration, outer_finalizer
    cdef Py_ssize_t callbacks_max

    cdef enter(self)
    cdef leave(self)
    cpdef drain(self)
    cdef run(self, Callback callback)
    cpdef create_future(self)
    cpdef close(self)


@cython.final
cdef class Step:  # runs/replay.pxi
    cdef public str kind, name, target, line, key
    cdef public str source  # the signal's name, or the step that has asked a child for its outcome
    cdef public bytes arguments, shape
    cdef public object decode  # decodes the outcome; None if `method` does that
    cdef public object headers, future, method, policy, reference, until
    cdef public double since
    cdef public int64_t position  # how many outcomes run() had seen when it began the step
    cdef public bint is_abandoned, is_compensation
    cdef readonly tuple scalars  # its arguments, if ``digest_of_scalars`` gives their digest
    cdef bytes known_digest

    cdef describe(self, str kind, str name, str line, object decode)


@cython.final
cdef class Ending:  # runs/replay.pxi
    cdef readonly object value, error
    cdef readonly bint is_restart
    cdef readonly Py_ssize_t size  # of its value or of its declared error


cdef class BaseReplay:  # runs/replay.pxi
    cdef readonly object program, instance
    cdef readonly str id
    cdef readonly BaseRunLoop loop
    cdef readonly dict steps, waits  # the steps and the waits that have no outcome yet
    cdef public list changed  # the keys of new and of abandoned steps
    cdef public list new_waits
    cdef public list held  # functions that write the code's log records, held until the last outcome is durable
    cdef public list emitted  # output items that the run has yet to store, each with its last_emit, output and line
    cdef public int64_t position
    cdef public bint is_canceled, is_ending, is_unloaded, _has_ended_tasks
    cdef public object fault
    cdef public object warning  # a problem in the workflow's code that does not stop the run
    cdef public object must_not_complete  # None, or a function that returns whether a cancel is pending
    cdef public Ending ending
    cdef public object _patches, _timers, _cancellation, _settled, _restart  # each is None until the run needs it
    cdef public int64_t _begun
    cdef readonly dict _counts
    cdef readonly list _compensations
    cdef readonly RunRecord _record
    cdef readonly object _main
    cdef Context context
    cdef dict methods, lines
    cdef int64_t begun_max

    cpdef Step _prepare_step(self, policy, tuple arguments, dict named)
    cdef str find_line(self)
    cpdef Step _number(self, Step step)
    cpdef _start_main(self, coroutine)
    cdef deliver_one(self, str key, JournalEntry entry)
    cpdef _set_result(self, Step step, value)
    cpdef _drain(self)


cdef class BaseStoredRun:  # runs/stored.pxi
    cdef readonly object state  # a BaseStateView
    cdef public RunRecord record  # None unless the run exists
    cdef readonly Py_ssize_t value_max  # the size of the largest input, result or signal
    cdef readonly object entries_max  # how many entries of the journal fit into a commit
    cdef readonly object _clock
    cdef object retention
    cdef public str _last_line
    cdef public Py_ssize_t head_bytes_max

    cpdef bint is_prepared(self) except -1
    cpdef bint is_durable(self) except -1
    cpdef add(self, to, str name, JournalEntry entry, bint has_scalars=*)
