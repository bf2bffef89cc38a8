# Encodes a run's record and journal entries into changes of its key. The methods that may wait are in
# workflows/journal/stored.py.

cdef enum:
    RUN_OVERHEAD_BYTES = 64 << 10  # reserved in a commit for everything but its largest value
    SHORT_ENTRY_BYTES_MAX = 1024

# Every commit rewrites the key's whole head (its main row), so journal entries beyond this size get their own rows.
SHORT_JOURNAL_BYTES_MAX = 2048
# Rows reserved in each commit besides the results of steps: a wait, its signal, two reminders and two index rows.
OTHER_ENTRIES = 6

cdef str JOURNAL_MAP = JOURNAL
# Cached, because runs that are to be erased in the same second share the name of their erasure reminder.
cdef object ERASURE_NAME = functools.lru_cache(maxsize=16)(erasure_name)


cdef inline Entry reminder(object name, object due):
    return Entry("reminder", name, None if due is None else b"", due)


# Whether the run has work to do, so that the next owner of its slot must load it.
cdef inline bint needs_owner(RunRecord record) except -1:
    return record is not None and not record.is_waiting and record.ended is None


cdef inline bint awaits_erasure(RunRecord record) except -1:
    return record is not None and record.ended is not None and not record.parents


cdef inline object due_time(RunRecord record):
    if record is None:
        return None
    return NEXT_OWNER if needs_owner(record) else record.timer


cdef bint leaves_result_row() except -1:
    """Return whether the current call stores its result in a row of its own, as with an ``idempotency_key``."""
    cdef Context context = current_context()
    if context is None or context.call_id is None:
        return False
    return not (context.call_id.number or isinstance(context, BaseIncomingMessage) or context.call_id.keeps_no_result)


cdef add_digest(JournalEntry entry):
    """Add the missing digest to the outcome of a step with scalar arguments; see ``Attempt.add_digest``."""
    if not entry.digest and entry.arguments:
        entry.digest = digest_of_scalars(msgspec.msgpack.decode(entry.arguments))


cdef inline BaseKeyState key_of(BaseStoredRun stored):
    return (<BaseStateView?>stored.state).key


@cython.nonecheck(True)
cdef class BaseStoredRun:
    """A run as stored in the state of its key. Call the ``add`` methods only if ``is_prepared()`` is true.

    ``retention`` returns how long a run is kept that has ended with a given record.
    """

    def __init__(self, BaseStateView state not None, retention, clock):
        store = state.key.store
        cdef Py_ssize_t largest = <Py_ssize_t>min(<double>store.value_max, <double>VALUE_BYTES_MAX)
        self.state, self.retention, self._clock, self._last_line = state, retention, clock, ""
        self.value_max = run_value_max(store)
        self.entries_max = max(store.entries_max - OTHER_ENTRIES, 1)
        # A custom store may have a small limit on the size of a head, the main row of a key.
        self.head_bytes_max = min(<Py_ssize_t>SHORT_JOURNAL_BYTES_MAX, largest // 8)

    cpdef bint is_prepared(self) except -1:
        """Return whether a write can be made at once, without awaiting ``prepare``."""
        return key_of(self).is_loaded and not key_of(self).latest.has_bundle

    cpdef bint is_durable(self) except -1:
        """Return whether everything that this instance has written is durable."""
        cdef BaseStateView state = self.state
        return not state.key.transaction and state.pending is None and state.refusal is None

    def is_absent(self):
        """Return True if the state in memory already shows that the key has no run."""
        return key_of(self).is_loaded and not (key_of(self).queue or key_of(self).latest.value)

    # The record

    def add_record(self, Changes changes not None, RunRecord record not None):
        """Add a new record to ``changes``, and update the reminders that depend on the record."""
        cdef RunRecord old = self.record
        if not record.has_results and ((old is not None and old.has_results) or leaves_result_row()):
            record = REPLACE(record, has_results=True)
        value = (RAW(ENCODE(record)),)
        changes.fields["schema"], changes.fields["value"] = SCHEMA, value
        if (indexer := key_of(self).slot.indexer) is not None:  # index it now, so that the commit need not decode it
            indexer.check(SCHEMA, value, key_of(self).shown, record)
        due = due_time(record)
        if due or due != due_time(old):  # rewrite even an unchanged time: its reminder may have just been delivered
            changes.add(reminder(TIMER, due))
        if awaits_erasure(record) and not awaits_erasure(old):
            erase_at = record.ended + self.retention(record)
            changes.add(reminder(ERASURE_NAME(erase_at // 1), erase_at))
        self.record = record

    # The journal

    cpdef add(self, to, str name, JournalEntry entry, bint has_scalars=False):
        """Add a journal entry to ``to``, the ``Changes`` of a commit.

        The input, an outcome or the end goes into the head, the key's main row, if it fits. Any other entry gets a row
        of its own. Once a journal has such a row, every later entry except the end gets a row too, because it may
        replace an existing row. While a transaction is open, only that transaction may change the head.
        """
        cdef Changes changes = <Changes?>to
        cdef BaseKeyState key = key_of(self)
        cdef bint is_end = name == END_NAME
        cdef bint has_rows = JOURNAL_MAP in (key.latest.generations or ()) or JOURNAL_MAP in changes.generations
        cdef Py_ssize_t size
        cdef tuple items
        if (
            (is_end or (not has_rows and (entry.position or name == INPUT_NAME)))
            and (key.transaction is None or key.transaction is changes)
            and len(entry.value) <= SHORT_ENTRY_BYTES_MAX
        ):
            items = changes.fields.get("journal", key.latest.journal)
            short_form = pack_step(name, entry, self._last_line, has_scalars) if entry.attempts else None
            if short_form is None and has_scalars:
                add_digest(entry)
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
        if has_scalars:
            add_digest(entry)
        self.add_row(changes, JOURNAL_MAP, name, ENCODE(entry))

    def add_row(self, Changes changes not None, str map not None, str name not None, bytes data):
        """Add the write of a map's row to ``changes``. If ``data`` is None, the row is deleted."""
        cdef BaseKeyState key = key_of(self)
        generation = changes.generations.get(map, key.latest.generation(map))
        if map not in (key.latest.generations or ()):
            changes.generations[map] = generation
        if key.unused_maps:
            key.unused_maps.pop(map, None)
        changes.add(Entry("item", b"%b/%d/%b" % (map.encode(), generation, name.encode()), data))


def run_value_max(store):
    """Return how many bytes an input, a result or a signal of a run may have in a store."""
    cdef Py_ssize_t largest = <Py_ssize_t>min(<double>store.value_max, <double>VALUE_BYTES_MAX)
    return max(largest - RUN_OVERHEAD_BYTES, largest // 2)
