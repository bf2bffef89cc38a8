# The hot path from the call of a step in run() to the delivery of its outcome. workflows/replay/replay.py handles the
# unusual cases.

cdef object NEW_HASH = hashlib.blake2b(digest_size=8).copy
cdef object GET_DECIMALS = decimal.getcontext, SET_DECIMALS = decimal.setcontext, NEW_OBJECT = object.__new__


cpdef bytes digest_of_scalars(arguments):
    """Return the digest of a step's arguments. They must all be scalars, and no parameter may have a default."""
    if not arguments:
        return b""
    state = NEW_HASH()
    state.update(ENCODE([(number, value) for number, value in enumerate(arguments)]))
    return state.digest()


cdef bint are_scalars(tuple arguments) except -1:
    for value in arguments:
        if value is not None and type(value) not in PLAIN_TYPES:
            return False
    return True


@cython.final
cdef class Step:
    """A step, call or wait that ``run()`` awaits. ``key`` identifies it in the journal."""

    def __init__(self, str kind, str name, str line, decode):
        self.describe(kind, name, line, decode)

    cdef describe(self, str kind, str name, str line, object decode):
        self.kind, self.name, self.target, self.line, self.decode = kind, name, name, line, decode
        self.arguments = self.shape = self.known_digest = b""
        self.key = self.source = ""
        self.headers = get_value(HEADERS)

    @property
    def digest(self):
        """The digest of the arguments.

        If all arguments are scalars, the digest is computed on first use, because a replay usually compares the encoded
        arguments instead.
        """
        if self.known_digest is None:
            self.known_digest = digest_of_scalars(self.scalars)
        return self.known_digest

    @digest.setter
    def digest(self, bytes digest not None):
        self.known_digest = digest


@cython.final
cdef class Ending:
    """How a run has ended: with a result, with an error, or with the input of a restart."""

    def __init__(self, value=b"", error=None, bint is_restart=False):
        self.value, self.error, self.is_restart = value, error, is_restart
        self.size = len(value) + (0 if error is None else len(error.declared))


@cython.nonecheck(True)
cdef class BaseReplay:
    """One execution of a workflow's ``run()``, and its steps. It replays the journal, and then executes new steps."""

    line = refuse = can_cancel_bug = _run = _prepare = _await = _may_begin = _deliver_any = _check_tasks = abstract
    _refuse_outcome = _refuse_call = _start_timer = _load_patches = _unload_tasks = abstract
    steps_max = _loop_class = _context_class = None  # the subclass sets these

    def __init__(self, program, str id not None, RunRecord record not None, runtime, resources):
        self.program, self.id, self._record, self.begun_max = program, id, record, self.steps_max
        self.methods, self.lines = program.methods, program.lines
        self.steps, self.waits, self._counts, self.changed, self.new_waits = {}, {}, {}, [], []
        self.emitted, self._compensations = [], []
        self.loop = self._loop_class(runtime.loop, self.refuse, self._start_timer, int(record.incarnation[:12], 16))
        if record.patches or record.patch_marks:
            self._load_patches()
        self.instance = NEW_OBJECT(program.cls)
        cdef dict attributes = PyObject_GenericGetDict(self.instance, NULL)
        attributes.update(resources)
        attributes["id"] = id
        cdef Context context = <Context>new_instance(Context, self._context_class)
        context.name, context.chain, context.runtime, context.barrier = "run", (), runtime, self._refuse_call
        (<object>context).replay, self.context = self, context

    # Called by the workflow's code

    def step(self, policy, tuple arguments not None, dict named not None):
        """Return the coroutine for a call of a ``@step``."""
        return self._await(BaseReplay._number(self, BaseReplay._prepare_step(self, policy, arguments, named)))

    cpdef Step _prepare_step(self, policy, tuple arguments, dict named):
        cdef BaseMethod method = self.methods.get(policy.function) or self.program.method(policy)
        cdef Step step = None
        if not (named or method._defaults) and are_scalars(arguments):
            step = Step.__new__(Step)
            step.describe("step", method.name, self.find_line(), None)
            step.method, step.scalars, step.known_digest = method, arguments, None
            if self._record.format < FORMAT:
                step.method = self.program.method_of_old_run(method, self._record)
            try:
                step.arguments = BaseMethod.encode_arguments(method, arguments, named)
                method._decode_exact(step.arguments)
            except (QuorateError, msgspec.DecodeError):
                step = None
        if step is None:
            step = self._prepare("step", method.name, method, arguments, named)
        step.policy = policy
        return step

    cdef str find_line(self):
        """Return the source line that called a step.

        Lines in the workflow's own modules, the usual case, are cached. A task has only one line.
        """
        frame = GET_FRAME(1)  # skip the frame of the wrapper that @step created
        code = frame.f_code
        place = (<size_t><PyObject *>code, frame.f_lasti)
        if (known := self.lines.get(place)) is not None:
            return (<tuple>known)[0]
        line = self.line()
        if self.program.is_own(frame):
            self.lines[place] = (line, code)  # holding the code object keeps its address from being reused
        return line

    cpdef Step _number(self, Step step):
        """Give a step its key.

        This happens when the step is created, and not when it starts, because ``as_completed`` starts coroutines in the
        arbitrary order of a set.
        """
        cdef Py_ssize_t number = self._counts.get(step.target, 0)
        self._counts[step.target] = number + 1
        step.key = f"{step.target}#{number + 1}"
        return step

    def _begin(self, Step step not None):
        """Register a step and return its future. If the step may not begin, the future never completes."""
        step.future, step.since, step.position = BaseRunLoop.create_future(self.loop), self.loop.now, self.position
        self._begun += 1
        if (
            self._begun > self.begun_max or not self.loop.is_draining or self.fault is not None or self.is_unloaded
            or self.is_canceled or (self._patches is not None and self._patches.is_watching)
        ) and not self._may_begin(step):
            return step.future
        if step.kind in ("sleep", "signal", "child"):
            self.waits[step.key] = step
            self.new_waits.append(step)
        else:
            self.steps[step.key] = step
            self.changed.append(step.key)
        return step.future

    # Called by the run's state machine

    def begin(self, JournalEntry input not None):
        """Execute ``run()`` until it first waits."""
        self.loop.now = max(<double>(input.resumed or input.started), <double>self._record.admitted)
        BaseReplay._start_main(self, self._run(input.value))
        BaseReplay._drain(self)

    cpdef _start_main(self, coroutine):
        """Create the asyncio task of ``run()``.

        Of the caller's context variables, the task inherits only the context of the ``decimal`` module.
        """
        variables, decimals, extensions = PyContext_New(), GET_DECIMALS().copy(), self.program.extensions
        PyContext_Enter(variables)
        try:
            PyContextVar_Set(CURRENT, self.context)
            if self._record.headers is not None:
                PyContextVar_Set(HEADERS, self._record.headers)
            SET_DECIMALS(decimals)
            if extensions.injectors:
                extensions.resume(self._record.headers)
            self._main = self.loop.create_task(coroutine)
        finally:
            PyContext_Exit(variables)

    def unload(self):
        """End the asyncio tasks of ``run()`` without side effects. Returns a ``Fault`` if they cannot be ended."""
        self.is_unloaded = self.loop.is_quiet = True
        if (self.loop.tasks or self.loop.watchers) and (fault := self._unload_tasks()) is not None:
            return fault
        BaseRunLoop.close(self.loop)
        self.context.barrier = self._timers = self._cancellation = self._main = self.must_not_complete = None
        (<object>self.context).replay = None  # break the reference cycle

    def has_new_patches(self):
        """Return whether ``take_patches`` has something new to store."""
        return self._patches is not None and self._patches.has_changed

    def deliver(self, str key, JournalEntry entry not None):
        """Deliver an outcome, and execute ``run()`` until it waits again.

        Even after ``run()`` has hit a bug, the caller must deliver the remaining outcomes.
        """
        self.deliver_one(key, entry)

    cdef deliver_one(self, str key, JournalEntry entry):
        cdef dict open_steps = self.steps if self._timers is not None or key in self.steps else self.waits
        cdef Step step = open_steps.get(key)
        if self.fault is None or entry.kind == "cancel":
            self.position = entry.position
            self.loop.now = max(self.loop.now, <double>(entry.resumed or entry.ended or 0.0))
        if (
            step is None or step.is_abandoned or self.fault is not None or self._settled is not None
            or entry.error is not None
            or not ((step.scalars is not None and step.arguments == entry.arguments) or step.digest == entry.digest)
        ):
            if not self._deliver_any(key, entry):
                return
        else:
            del open_steps[key]
            BaseReplay._set_result(self, step, entry.value)
        BaseReplay._drain(self)

    cpdef _set_result(self, Step step, value):
        try:
            step.future.set_result((<BaseMethod?>step.method).unpack(value) if step.decode is None else step.decode(value))
        except QuorateError as problem:
            self._refuse_outcome(step, problem)

    cpdef _drain(self):
        BaseRunLoop.drain(self.loop)
        if self._cancellation is not None or self.loop.failed or not (self.steps or self.waits or self.ending):
            self._check_tasks()

    def _deliver_many(self, list outcomes not None, Py_ssize_t start, Py_ssize_t count):
        """Deliver up to ``count`` outcomes from ``start`` on, and return the index of the next one.

        Stops early if ``fault`` is set, which makes the run stuck, or if the next outcome's value has not been read
        from the store yet.
        """
        cdef Py_ssize_t end = min(start + count, len(outcomes))
        cdef JournalEntry entry
        self.loop.enter()
        try:
            for at in range(start, end):
                key, entry = <tuple>outcomes[at]
                if at > start and (self.fault is not None or not (entry.value or entry.error)):
                    return at
                self.deliver_one(key, entry)
        finally:
            self.loop.leave()
        return end
