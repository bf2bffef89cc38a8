# The first attempt at a step that needs nothing but its code, up to its success. workflows/attempts/attempt.py has all others.

STORED_BYTES_MAX = 2048  # the journal must keep arguments of up to this size, because they may have no shape


@cython.nonecheck(True)
cdef class BaseAttempt:
    """The next attempt at a step. ``is_inherited``: the step may have been running when a worker died."""

    cdef readonly str key
    cdef readonly Step step
    cdef readonly JournalEntry entry
    cdef public object fault  # why the run has to be stuck
    cdef public object task  # None until it has had to wait
    cdef public object tickets  # its places in limits
    cdef public bint has_result, is_executing, is_inherited, is_stopped
    cdef public bint _is_abandoned  # the flag of the step cannot serve, because unloading the run sets it too
    cdef public bint _is_late
    cdef public object _interruptible, _trial
    cdef public tuple _ending  # the context, result and error of code that has run in ``FirstAttempt``
    cdef readonly RunSite _site
    cdef readonly object _instance
    cdef readonly str _id

    _time_out = abstract
    _context_class = _id_within_run = None  # the subclass sets these

    def __init__(self, RunSite site not None, instance, Step step not None, JournalEntry entry, bint is_inherited):
        self.is_inherited = is_inherited
        self.prepare(site, instance, step, entry)

    cdef prepare(self, RunSite site, object instance, Step step, JournalEntry entry):
        cdef RunRecord record = site.stored.record
        self._site, self._instance, self.step, self.key = site, instance, step, step.key
        self._is_abandoned, self.tickets = step.is_abandoned, ()
        now = site.engine.clock.now()
        arguments = step.arguments if len(step.arguments) <= <Py_ssize_t>STORED_BYTES_MAX else b""
        if entry is None:
            entry = JournalEntry(step.kind, step.name, now, step.line, step.digest, arguments)
            entry.generation = record.generation
        else:
            entry.started, entry.line, entry.digest, entry.arguments = now, step.line, step.digest, arguments
            entry.until = None
        self.entry, entry.is_compensation, entry.shape = entry, step.is_compensation, step.shape
        self._id = f"{<str?>record.incarnation}-{<str?>self._id_within_run(step.key, entry.generation)}"

    cdef start_first(self, BaseOpenSteps steps):
        """Run a step that has no entry and no limit, and tell ``steps`` when it has ended. No task may be running."""
        cdef FirstAttempt attempt = FirstAttempt.__new__(FirstAttempt)
        attempt.attempt, attempt.steps = self, steps
        self.task = self._interruptible = self._site.engine.starter.start(attempt)
        if self.task is not None:
            self._site.engine.environment.tasks.add(self.task)

    cpdef Context _open(self):
        """Enter the context of the step's code, and start its time."""
        cdef Step step = self.step
        cdef Context context = <Context>new_instance(Context, self._context_class)
        cdef BaseEngine engine = self._site.engine
        program, fields = self._site.program, <object>context
        context.name, context.chain, context.runtime = step.name, (), engine.step_runtime
        context.deadline = read_clock() + <double>step.policy.timeout
        fields.program, fields.run_id, fields.step_id = program, self._instance.id, self._id
        fields.attempt, fields.mistake = self.entry.attempts + 1, None
        PyContextVar_Set(CURRENT, context)
        if step.headers is not None:
            PyContextVar_Set(HEADERS, step.headers)
        engine.deadlines.add(context.deadline, type(self)._time_out, self)
        engine.step_failures[program].total += 1
        self.is_executing = True
        return context

    cpdef _close(self, Context context):
        """The code of the step has ended. Tasks that it leaves behind have no deadline."""
        self._site.engine.deadlines.remove(self)
        context.deadline = None


@cython.final
cdef class FirstAttempt(BaseInvocation):
    """Runs the code of a step. If that does not simply succeed, ``OpenSteps.follow`` goes on in the same task."""

    cdef BaseAttempt attempt
    cdef BaseOpenSteps steps
    cdef Context context

    cdef object proceed(self, object value):
        cdef BaseAttempt attempt = self.attempt
        if attempt is None:
            return None
        cdef BaseMethod method = attempt.step.method
        if self.context is None:
            self.context = BaseAttempt._open(attempt)
            arguments = attempt.step.scalars and method._decode_exact(attempt.step.arguments)
            if arguments is None or method.keywords:
                return self.wait(method.start(attempt._instance, method.decode_arguments(attempt.step.arguments)))
            return self.wait(method.function(attempt._instance, *arguments))
        cdef RunSite site = attempt._site
        cdef JournalEntry entry = attempt.entry
        cdef dict running = self.steps.running
        if attempt.is_stopped or (<object>self.context).mistake is not None or running.get(attempt.key) is not attempt:
            return self.go_on(value, None)
        try:
            data = method.encode_result(value)
            method.unpack(data)
        except Exception:
            return self.go_on(value, None)
        if len(data) > site.stored.value_max:
            return self.go_on(value, None)
        BaseAttempt._close(attempt, self.context)
        entry.attempts, entry.value, entry.ended = 1, data, site.engine.clock.now()
        attempt.has_result, attempt.is_executing, attempt._interruptible, self.attempt = True, False, None, None
        del running[attempt.key]
        self.steps.finished.append(attempt)
        if attempt.task is not None:  # otherwise the driver is still launching
            site.on_end(None, None)

    cdef object recover(self, object error):
        if self.attempt is None or isinstance(error, GeneratorExit):
            raise error
        return self.go_on(None, error)

    cdef object go_on(self, object result, object error):
        attempt, self.attempt = self.attempt, None
        attempt._ending = (self.context, result, error)
        return self.wait(self.steps.follow(attempt, attempt._site))
