# Starts the steps that the code of a run has begun. workflows/attempts/open_steps.py has pauses, limits and moves.


@cython.nonecheck(True)
cdef class BaseOpenSteps:
    """The open steps of one run."""

    cdef readonly RunSite site  # None once the driver has left
    cdef readonly dict running
    cdef readonly list finished
    cdef readonly dict paused  # the stored entries of the steps that have no attempt now
    cdef public object places  # the steps that wait for a limit, once the run has had one
    cdef readonly list _pauses  # a heap with the end of each pause
    cdef readonly list _due
    cdef public set _inherited
    cdef public dict _kept

    follow = stop = forget_remote = _end_pauses = _is_due_again = _launch_any = abstract
    _attempt_class = None  # the subclass sets it

    def __cinit__(self):
        self.running, self.finished, self._inherited = {}, [], set()
        self.clear()

    cdef clear(self):
        """Forget the steps of an earlier replay, none of which is running."""
        self.paused, self._pauses, self._due, self._kept = {}, [], [], {}

    cpdef bint has_work(self) except -1:
        """Return whether an attempt is under way, may get its place soon, or is held back by the worker's stop."""
        if self.running or self.finished or self._due:
            return True
        return self.places is not None and self.places.is_patient

    def is_due(self, BaseReplay replay not None):
        """Return whether an attempt is under way or should start."""
        self.find_due(replay)
        return BaseOpenSteps.has_work(self)

    cdef find_due(self, BaseReplay replay):
        cdef list keys = self._due + replay.changed if self._due else replay.changed
        cdef double now = self.site.engine.clock.now() if self.paused else -INFINITY
        cdef Step step
        if self._pauses:
            keys += self._end_pauses(now)
        self._due, replay.changed = [], []
        for key in keys if len(keys) < 2 else list(dict.fromkeys(keys)):
            step = replay.steps.get(key)
            if step is None:
                continue
            if not (step.is_abandoned or key in self.running or key in self.paused) or self._is_due_again(step, now):
                self._due.append(key)

    cdef launch(self, BaseReplay replay):
        """Start the attempts that are due, unless the worker is stopping. They run until they wait, or end."""
        if replay.changed or self._due or self._pauses:
            self.find_due(replay)
        cdef RunSite site = self.site
        if not self._due or site.engine.is_stopping:
            return
        cdef bint is_wrapped = (
            len((<BaseActivation>site.activation).middleware) or len(site.stored.state.observers)
            or site.stored.outputs is not None or site.engine.starter.has_factory()
        )
        cdef BaseAttempt attempt
        cdef Step step
        due, self._due = self._due, []
        for key in due:
            step = replay.steps[key]
            if (
                is_wrapped or step.kind != "step" or step.is_abandoned or key in self.paused or key in self._inherited
                or step.policy.limit is not None or step.policy.concurrency or step.method.uses_thread
            ):
                self._launch_any(step, replay.instance)
                continue
            attempt = <BaseAttempt>new_instance(BaseAttempt, self._attempt_class)
            attempt.prepare(site, replay.instance, step, None)
            self.running[key] = attempt
            attempt.start_first(self)
