# The writes of the usual run: its start, its outcomes and its end. workflows/journal/stored.py has those that may wait.

cdef enum:
    RUN_OVERHEAD_BYTES = 64 << 10  # of a commit, besides its largest value
    SHORT_ENTRY_BYTES_MAX = 1024

SHORT_JOURNAL_BYTES_MAX = 2048  # each commit writes all entries in the head again, so later ones get rows
OTHER_ENTRIES = 6  # the rows of a commit besides attempts: a wait, its signal, two reminders and two index rows

cdef str JOURNAL_MAP = JOURNAL


cdef inline Entry reminder(object name, object due):
    return Entry("reminder", name, None if due is None else b"", due)


cdef inline bint needs_owner(RunRecord record) except -1:
    return not record.is_waiting and record.ended is None


cdef bint leaves_result_row() except -1:
    """Return whether the running call keeps its result in a row, as one with an ``idempotency_key`` does."""
    cdef Context context = current_context()
    if context is None or context.call_id is None:
        return False
    return not (context.call_id.number or isinstance(context, BaseIncomingMessage))


@cython.nonecheck(True)
cdef class BaseStoredRun:
    """One run in the state of its key. The methods that add to changes need a key that ``is_prepared``."""

    cdef readonly BaseStateView state
    cdef public RunRecord record  # None unless the run exists
    cdef public bint exists
    cdef readonly object outputs
    cdef readonly Py_ssize_t value_max  # the size of the largest input, result or signal
    cdef readonly object entries_max  # how many entries of the journal fit into a commit
    cdef public JournalEntry last_entry  # the outcome of the run, if this instance has written it
    cdef readonly object _program, _clock
    cdef public str _last_line
    cdef Py_ssize_t head_bytes_max

    prepare = _create_outputs = _add_row = abstract

    def __init__(self, BaseStateView state not None, program, clock):
        store = state.key.store
        cdef Py_ssize_t largest = <Py_ssize_t>min(<double>store.value_max, <double>VALUE_BYTES_MAX)
        self.state, self._program, self._clock, self._last_line = state, program, clock, ""
        self.outputs = self._create_outputs() if program.outputs else None
        self.value_max = max(largest - RUN_OVERHEAD_BYTES, largest // 2)
        self.entries_max = max(store.entries_max - OTHER_ENTRIES, 1)
        # A user's store may take only small heads.
        self.head_bytes_max = min(<Py_ssize_t>SHORT_JOURNAL_BYTES_MAX, largest // 8)

    cpdef bint is_prepared(self) except -1:
        """Return whether a write need not wait for ``prepare``."""
        return self.state.key.is_loaded and not self.state.key.latest.has_bundle

    cpdef bint is_durable(self) except -1:
        """Return whether all that this instance has written is durable."""
        return not self.state.key.transaction and self.state.pending is None and self.state.refusal is None

    def is_absent(self):
        """Return whether it is known without waiting that the key has no run."""
        return self.state.key.is_loaded and not (self.state.key.queue or self.state.key.latest.value)

    # The record

    cdef add_record(self, Changes changes, RunRecord record):
        value = (RAW(ENCODE(record)),)
        changes.fields["schema"], changes.fields["value"] = SCHEMA, value
        if (indexer := self.state.key.slot.indexer) is not None:  # so that the commit need not decode it
            indexer.check(SCHEMA, value, self.state.key.shown, record)

    cpdef RunRecord _change(self, Changes changes, dict fields):
        """Add a changed record and its reminders to changes, and return it."""
        if leaves_result_row():
            fields["has_results"] = True
        cdef RunRecord old = self.record, new = PyObject_Call(REPLACE, (old,), fields)
        self.add_record(changes, new)
        if new.version == 1:
            if needs_owner(new) != needs_owner(old):
                changes.add(reminder(RUNNING_REMINDER, self._clock.now() if needs_owner(new) else None))
            if "timer" in fields and (new.timer is not None or old.timer is not None):
                changes.add(reminder(TIMER, new.timer))
            return new
        due = NEXT_OWNER if needs_owner(new) else new.timer
        if due != (NEXT_OWNER if needs_owner(old) else old.timer) or (due and "timer" in fields):
            changes.add(reminder(TIMER, due))
        if new.ended is not None and not new.parents and (old.ended is None or old.parents):
            erase_at = new.ended + self._program.retention
            changes.add(reminder(erasure_name(erase_at), erase_at))
        return new

    # The journal

    cpdef add(self, Changes changes, str name, JournalEntry entry, bint has_scalars=False):
        """Add an entry to changes: to the head if it is final and there is room, and otherwise as a row.

        Once a journal has a row, all its entries but the last get one, because they may replace a row. An open
        transaction has the head to itself.
        """
        cdef BaseKeyState key = self.state.key
        cdef bint is_end = name == END_NAME
        cdef bint has_rows = JOURNAL_MAP in (key.latest.generations or ()) or JOURNAL_MAP in changes.generations
        cdef Py_ssize_t size
        cdef tuple items
        if (
            (is_end or (not has_rows and (entry.position or name == INPUT_NAME)))
            and <int>self.record.version > 1
            and (key.transaction is None or key.transaction is changes)
            and len(entry.value) <= SHORT_ENTRY_BYTES_MAX
        ):
            items = changes.fields.get("journal", key.latest.journal)
            short_form = pack_step(name, entry, self._last_line, has_scalars) if entry.attempts else None
            item = pack_entry(name, entry, self.record) if short_form is None else short_form
            size = len(item)
            if not is_end:
                for other in items:
                    size += len(other)
            if size <= self.head_bytes_max:
                changes.fields["journal"] = items + (item,)
                if short_form is not None:
                    self._last_line = entry.line
                return
        self._add_row(changes, name, ENCODE(entry))

    # Beginning and end

    def add_start(self, bytes input not None, digest, shape, headers, bint is_finalized):
        """Add a new run to the open transaction, and return the entry of its input."""
        cdef Changes changes = BaseStateView.edit(self.state)
        now = self._clock.now()
        self.record = RunRecord(
            os.urandom(12).hex(), version=VERSION if is_finalized else 1, status="running", started=now, digest=digest,
            epoch=self.state.key.slot.epoch, headers=headers, known_patches=self._program.patches, shape=shape,
            has_results=leaves_result_row(), waits_for_clean_up=self.state.key.slot.storage.formats.has_newest_forms,
        )
        self.add_record(changes, self.record)
        changes.add(reminder(TIMER, NEXT_OWNER) if is_finalized else reminder(RUNNING_REMINDER, now))
        cdef JournalEntry entry = JournalEntry("input", INPUT_NAME, now)
        entry.value = input
        BaseStoredRun.add(self, changes, INPUT_NAME, entry)
        self.exists = True
        return entry

    cdef bint can_end_with(self, Py_ssize_t size) except -1:
        """Return whether the commit of the end has room for one more entry. ``size`` is that of both."""
        return <double>self.entries_max > 3 and size < self.value_max // 4

    cpdef JournalEntry _create_outcome(self, value, error):
        cdef JournalEntry outcome = JournalEntry("end", END_NAME, self._clock.now())
        outcome.ended, outcome.value, outcome.error, self.last_entry = outcome.started, value, error, outcome
        return outcome

    cpdef _add_outcome(self, Changes changes, JournalEntry outcome, dict fields):
        error, now = outcome.error, outcome.started
        is_canceled = error is not None and error.kind == "Canceled" and fields.get("cancel", self.record.cancel)
        ending = {
            "status": "completed" if error is None else "canceled" if is_canceled else "failed", "ended": now,
            "reason": "" if error is None else error.message[:500], "line": "", "waits": (), "is_waiting": False,
            "timer": now if fields.get("parents", self.record.parents) else BaseStoredRun._timer_after(self, now),
        }
        ending.update(fields)
        self.record = BaseStoredRun._change(self, changes, ending)
        BaseStoredRun.add(self, changes, END_NAME, outcome)

    cpdef _timer_after(self, ended):
        """Return the timer of a run that has told its parents. ``retention.py`` erases those of later versions."""
        return ended + self._program.retention if self.record.version == 1 else None
