# What the runs of a worker share, and what the parts of one run share. workflows/attempts/engine.py has the rest.


cdef class BaseEngine:
    """Advances the runs of one worker."""

    cdef readonly object environment, clock
    cdef readonly dict busy  # the runs that have work to do now; a test waits for them
    cdef public bint is_stopping
    cdef public bint replays_always  # whether each run is unloaded after each outcome; a test may set it
    cdef public object failing_since  # when the store began to refuse the commits of runs, or None
    cdef public object runtime  # of the code of runs
    cdef public dict resources, step_failures, run_failures  # by program
    cdef public list _ready
    cdef Starter starter
    cdef Deadlines deadlines
    cdef object step_runtime, variables

    _advance_ready = abstract

    def __init__(self, environment):
        self.environment, self.step_runtime, self.clock = environment, environment.runtime, environment.runtime.clock
        self.starter, self.deadlines = environment.tasks.starter, environment.deadlines
        self.busy, self._ready, self.variables = {}, [], environment.tasks.new_context()

    cpdef schedule(self, run):
        """Advance a run in the next pass of the event loop, outside of any task."""
        if not self._ready:
            self.starter.loop.call_soon(self._advance_ready, context=self.variables)
        self._ready.append(run)


@cython.final
@cython.internal
cdef class RunSite:
    """What the attempts of a loaded run share."""

    cdef readonly BaseEngine engine
    cdef readonly object program, activation
    cdef readonly BaseStoredRun stored
    cdef BaseDriver driver

    cpdef on_end(self, fault, error):
        """Wake the driver, with the fault of an attempt or an error of the run's store if there is one."""
        if fault is not None or error is not None:
            self.driver._on_attempt_failure(fault, error)
        BaseDriver._wake(self.driver)
