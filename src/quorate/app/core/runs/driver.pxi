# The driver of a run while its steps succeed one after the other. workflows/machine/driver.py describes its states, and has
# the actions that wait, retry, replay or need a transaction.
#
# An action returns work for a task, "wait" if a commit or a wake-up advances the driver, or None to go on.


@cython.nonecheck(True)
cdef class BaseDriver:
    """One run while it is in memory. ``owner`` is told when another driver may take its place."""

    cdef public str state
    cdef readonly bint is_loaded
    cdef readonly BaseReplay replay  # while it is loaded
    cdef readonly BaseEngine _engine
    cdef readonly object _program, _activation
    cdef readonly BaseStoredRun _stored
    cdef readonly BaseOpenSteps _steps
    cdef readonly bint _was_waiting  # whether it has rested since its last attempt began, so that none killed a worker
    cdef readonly bint _is_asleep
    cdef public bint _is_parked
    cdef public int64_t _position, _loaded_at
    cdef public object _next  # the action that comes before that of the state
    cdef public object _storing  # the attempt whose commit it waits for
    cdef public object _known_waits, _gone, _failure
    cdef JournalEntry input  # of a new run
    cdef object owner, hold, alarm
    cdef list injectors
    cdef bint is_late  # whether the run's deadline has passed, even if the clock goes back
    cdef bint has_turn  # whether it keeps calls out of the key until its commit has ended

    close = _do = _fail = _on_attempt_failure = _warn = _count_failure = _find_again = _commit_in_turn = abstract
    _load_journal = _resume = _rest = _settle = _may_reload = _has_event = _sleep_until_event = abstract
    _must_not_complete = abstract
    _steps_class = _replay_class = None  # the subclass sets these

    def __init__(
        self, BaseEngine engine not None, BaseActivation activation not None, BaseStoredRun stored not None, owner,
        bint was_waiting,
    ):
        self._engine, self._program, self._activation, self._stored = engine, stored._program, activation, stored
        self.state, self.owner, self._was_waiting = "loading", owner, was_waiting
        self.injectors = activation._extensions.injectors
        cdef RunSite site = RunSite.__new__(RunSite)
        site.engine, site.program, site.activation, site.stored = engine, self._program, activation, stored
        self._steps = <BaseOpenSteps>new_instance(BaseOpenSteps, self._steps_class)
        site.driver, self._steps.site = self, site

    # For the component

    def start(self, JournalEntry input=None):
        """Drive the run in the background, from ``input`` if the run is new, and otherwise from its journal."""
        self._engine.busy[self] = None
        self.hold, self.input = self._activation.hold(self), input
        BaseEngine.schedule(self._engine, self)

    cpdef end(self):
        """Stop, because the running transaction ends the run."""
        if self._stored.last_entry is not None:  # otherwise an operator ends it
            self._engine.run_failures[self._program].total += 1
            if self._stored.last_entry.error is not None:
                self._count_failure(self._stored.last_entry)
        if self._steps.running or self._steps.finished:
            self._steps.forget_remote()
        BaseDriver.stop(self)
        self.owner.on_driver_stop(self)

    cpdef stop(self):
        """Interrupt all attempts, and write nothing more."""
        self.state = "stopped"
        if self._steps.running or self._steps.places is not None:
            self._steps.stop()
        BaseDriver._wake(self)

    # The machine

    cpdef _enter(self, str state):
        """Change the state. It may have become "settling" or "stopped" during any await, and there is no way back."""
        if self.state not in ("settling", "stopped"):
            self.state = state

    def advance(self):
        """Take actions until one has to wait. No task may be running."""
        if self.injectors:
            self._program.extensions.resume(self._stored.record.headers)
        try:
            if self._activation.ending is not None and self.state not in ("settling", "stopped"):
                self.close()  # the activation calls this only in a later pass of the event loop
            while self._next is not None or self.state != "stopped":
                if (work := self.act()) is not None:
                    if not isinstance(work, str):
                        self._engine.environment.tasks.start(self._do(work))
                    return
        except Exception as error:
            self._fail(error)
        self.leave()

    cdef object act(self):
        if self._next is not None:
            action, self._next = self._next, None
            return action(self)
        if self.state == "running":
            return self.run()
        if self.state == "loading":
            return self._load_journal() if self.input is None else self.load_input()
        if self.state == "resuming":
            return self._resume()
        return self._rest() if self.state == "resting" else self._settle()

    cdef object wait_for(self, Batch batch):
        batch.callbacks.append(self)
        return "wait"

    cdef committed(self, object error):
        if self.has_turn:
            self.end_turn()
            if error is None:
                self._engine.failing_since = None
        if error is not None:
            self._fail(error)
        BaseEngine.schedule(self._engine, self)

    cpdef _sleep(self, double seconds=INFINITY):
        self._is_asleep = True
        if seconds < INFINITY:
            self.alarm = self._engine.clock.call_later(min(seconds, 86_400.0), (<object>self)._wake)
        return "wait"

    cpdef _wake(self):
        if self._is_asleep:
            self._is_asleep = False
            if self.alarm is not None:
                self.alarm.cancel()
                self.alarm = None
            self._engine.busy[self] = None
            BaseEngine.schedule(self._engine, self)

    cdef leave(self):
        """End the driver. A run that has work left is found again by its reminders."""
        cdef RunRecord record = self._stored.record
        BaseDriver.stop(self)
        self.owner.on_driver_stop(self)
        BaseDriver.unload(self)
        self._activation.release_hold(self.hold)
        self._engine.busy.pop(self, None)
        self.hold = self._steps.site = None  # leaves no cycle
        if self._gone is not None:
            self._gone.set_result(None)
        cdef bint is_at_rest = record.is_waiting or record.status != "running" or self._is_parked
        cdef bint is_settled = is_at_rest and self._failure is None and self._stored.state.refusal is None
        self.owner.on_driver_gone()
        if not is_settled:
            self._find_again()

    # Loading

    cdef object load_input(self):
        if self._stored.state.pending is not None:
            return self.wait_for(self._stored.state.pending)
        if not BaseStoredRun.is_durable(self._stored):
            return self._stored.state.wait_until_durable()
        input, self.input = self.input, None
        BaseDriver._begin(self, input)

    cpdef BaseReplay _create_replay(self):
        id, resources = (<bytes?>self._activation.key).decode(), self._engine.resources[self._program]
        return self._replay_class(self._program, id, self._stored.record, self._engine.runtime, resources)

    cpdef _reset(self):
        BaseDriver.unload(self)
        self._steps.clear()
        self.replay, self.is_loaded, self._known_waits = BaseDriver._create_replay(self), True, None
        if self._stored.record.cancel or self._stored.record.deadline is not None:  # a later cancel comes in its turn
            self.replay.must_not_complete = self._must_not_complete

    cpdef _begin(self, JournalEntry input):
        BaseDriver._reset(self)
        self._position = self._loaded_at = 0
        self.is_late = False  # a run that has caught its cancel and restarted gets no second one
        BaseDriver._enter(self, "running")
        BaseReplay.begin(self.replay, input)

    cpdef unload(self):
        """Unload the run's tasks, and return the fault if that is impossible."""
        if not self.is_loaded:
            return None
        self.is_loaded = False
        fault = BaseReplay.unload(self.replay)
        if self.replay.warning is not None:
            self._warn(self.replay.warning)
        return fault

    # Running

    cpdef bint _is_cancel_due(self) except -1:
        cdef RunRecord record = self._stored.record
        if record.deadline is not None and not (self.is_late or record.has_ignored_cancel):
            self.is_late = record.deadline <= self._engine.clock.now()  # its reminder may take a while
        return (record.cancel == "requested" if record.cancel else self.is_late) and not self.replay.is_ending

    cdef object run(self):
        cdef BaseReplay replay = self.replay
        cdef BaseOpenSteps steps = self._steps
        outputs = self._stored.outputs
        if outputs is not None and (storing := outputs.take(replay)) is not None:
            return storing
        if self._engine.replays_always and self._may_reload():
            self.state = "loading"
            return None
        if (
            replay.fault is not None or replay.ending is not None or BaseReplay.has_new_patches(replay)
            or BaseDriver._is_cancel_due(self)
        ):
            return self._commit()
        steps.launch(replay)
        if replay.fault is not None or self.state != "running":  # an attempt has ended at once, and badly
            return None
        cdef bint has_waits = len(replay.waits) or len(replay.new_waits)
        if (has_waits and self._has_event()) or not BaseOpenSteps.has_work(steps):
            return self._commit()
        if len(steps.finished) == 1 and entry_of(attempt := steps.finished[0]).ended is not None:
            is_first_try = isinstance(attempt, BaseAttempt) and not (<BaseAttempt>attempt).is_inherited
            must_store = has_waits or self._engine.replays_always or outputs is not None
            if is_first_try and len(replay.steps) == 1 and not must_store:
                return self.go_ahead(attempt)
            return self._store_one()
        if steps.finished:
            return self._commit()
        return self._sleep_until_event() if has_waits or steps.paused else BaseDriver._sleep(self)

    cdef object go_ahead(self, BaseAttempt attempt):
        """Deliver the only outcome, and then store it. If the code kills the worker, the next owner stores it first."""
        if not BaseStoredRun.is_prepared(self._stored):
            return self._stored.prepare()
        set_position(attempt.entry, self._position + 1)
        self.replay.held = []
        BaseReplay.deliver(self.replay, attempt.key, attempt.entry)
        cdef Ending ending = self.replay.ending
        if ending is not None and not ending.is_restart and self._stored.can_end_with(attempt.entry.size + ending.size):
            self._next = RELEASE_LOGS
            return self._commit()
        return self._store_one()

    def _release_logs(self):
        if not self._steps.finished:  # otherwise the commit has lost its turn, and the run settles
            held, self.replay.held = self.replay.held, None
            for release in held or ():
                release()

    cpdef _deliver(self, str key, JournalEntry entry):
        if self.state == "running" and (self.replay.fault is None or self.replay.can_cancel_bug()):
            BaseReplay.deliver(self.replay, key, entry)

    # Commits

    cpdef JournalEntry _number(self, JournalEntry entry):
        if entry.ended is not None:
            self._position += 1
            set_position(entry, self._position)
        return entry

    cpdef _add_attempt(self, Changes changes):
        attempt = self._steps.finished.pop(0)
        has_scalars = isinstance(attempt, BaseAttempt) and (<BaseAttempt>attempt).step.scalars is not None
        BaseStoredRun.add(self._stored, changes, attempt.key, BaseDriver._number(self, entry_of(attempt)), has_scalars)
        return attempt

    cpdef _store_one(self):
        if not BaseStoredRun.is_prepared(self._stored):
            return self._stored.prepare()
        cdef Changes changes = BaseStateView.edit(self._stored.state)
        self._storing, self._next = BaseDriver._add_attempt(self, changes), FOLLOW_STORED
        return self.wait_for(self._stored.state.submit(changes))

    def _follow_stored(self):
        attempt, self._storing = self._storing, None
        if not isinstance(attempt, BaseAttempt):  # it has run in another worker
            attempt.confirm()
        if self.is_loaded and self.replay.held is not None:
            RELEASE_LOGS(self)
        else:
            BaseDriver._deliver(self, attempt.key, attempt.entry)

    cpdef _commit(self):
        """Store what the code has come to. The usual end needs neither a task nor a transaction."""
        cdef BaseStoredRun stored = self._stored
        cdef RunRecord record = stored.record
        cdef Ending ending = self.replay.ending
        if (
            ending is None or ending.is_restart or ending.size > stored.value_max
            or not BaseStoredRun.is_prepared(stored) or self.replay.fault is not None
            or BaseReplay.has_new_patches(self.replay) or record.parents or record.cancel or record.has_ignored_cancel
            or record.limit or record.deadline is not None
        ):
            return self._commit_in_turn()
        cdef Changes changes = BaseStateView.edit(stored.state)
        if not self.take_turn():
            return self._commit_in_turn()
        try:
            if self._steps.finished:
                BaseDriver._add_attempt(self, changes)  # by go_ahead, so it has run here
            outcome = BaseStoredRun._create_outcome(stored, ending.value, ending.error)
            BaseStoredRun._add_outcome(stored, changes, outcome, {"steps": self._position})
            batch = stored.state.submit(changes)
        except BaseException:
            stored.state.mark_stale()  # the record has changed
            self.end_turn()
            raise
        BaseDriver.end(self)
        return self.wait_for(batch)

    cdef bint take_turn(self) except -1:
        """Keep calls out of the key, as an invocation does that waits for its commit. Returns False if it is busy."""
        cdef BaseActivation activation = self._activation
        self.has_turn = activation.is_open and not (activation._running or activation._uncommitted)
        activation._uncommitted += self.has_turn
        return self.has_turn

    cdef end_turn(self):
        cdef BaseActivation activation = self._activation
        self.has_turn = False
        activation._uncommitted -= 1
        BaseActivation.wake(activation)


cdef object RELEASE_LOGS = BaseDriver._release_logs, FOLLOW_STORED = BaseDriver._follow_stored


cdef inline JournalEntry entry_of(object attempt):
    return (<BaseAttempt>attempt).entry if isinstance(attempt, BaseAttempt) else <JournalEntry?>attempt.entry


cdef inline set_position(JournalEntry entry, int64_t position):
    if entry.error is None:
        entry.position = position
    else:
        entry.set_position(position)
