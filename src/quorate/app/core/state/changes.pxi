# The changes that one commit makes to a key. Pure.

cdef enum:
    COUNTER_BYTES = 96  # more than the fields of a head take besides its value, results, generations, indexes and journal
    SEQUENCE_DIGITS = 16


cdef bytes message_name(bytes pair, uint64_t sequence):
    cdef char[SEQUENCE_DIGITS] digits
    cdef int at
    for at in range(SEQUENCE_DIGITS):
        digits[at] = (<const char *>b"0123456789abcdef")[(sequence >> 4 * (SEQUENCE_DIGITS - 1 - at)) & 15]
    return pair + digits[:SEQUENCE_DIGITS]


cpdef uint64_t sequence_of(bytes name) except? 0:
    """Return the sequence number in the name of a message."""
    cdef char *end = NULL
    cdef uint64_t sequence = 0
    if len(name) == PAIR_SIZE + SEQUENCE_DIGITS:
        sequence = strtoull(<const char *>name + PAIR_SIZE, &end, 16)
    if end != <const char *>name + len(name):
        raise ValueError(f"{name!r} is not the name of a message")
    return sequence


@cython.final
cdef class Changes:
    """Writes of one key that are stored together: its entries, and ``fields`` of its head."""

    cdef public dict entries
    cdef public dict fields  # new values for fields of the head
    cdef public dict generations
    cdef public list messages
    cdef int delivered
    cdef public bint may_use_reserve  # whether a full store should accept the changes although they delete nothing
    cdef public bint advances_task  # the same, even with a value or a message: a full store's backlog has to drain
    cdef public bint is_write  # whether a change of entries postpones expiry; one of the value, or a message, does
    cdef public int64_t incarnation  # the new one, if the changes erase the key

    def __cinit__(self):
        self.entries, self.fields, self.generations, self.messages = {}, {}, {}, []

    def __init__(self, /, *entries, **fields):
        cdef Entry entry
        self.fields = fields
        for entry in entries:
            self.entries[entry.kind, entry.name] = entry

    def __bool__(self):
        return bool(self.fields or self.entries or self.messages)

    def erase(self, Head head not None):
        """Erase the key, and what these changes have written so far except messages; see ``cleanup/erasure.py``."""
        generations = (*(head.generations or {}).values(), *self.generations.values())
        self.incarnation = max(head.incarnation, self.incarnation, *generations) + 1
        self.generations = {}
        self.entries = {name: entry for name, entry in self.entries.items() if entry.kind not in ("item", "reminder")}
        self.fields.update(schema=0, value=(), generations=None, journal=())
        self.add(Entry("bundle", BUNDLE, b"", 0.0))
        self.add(Entry("sweep", SWEEP_ERASED, b"", 0.0))

    @cython.nonecheck(True)
    cpdef add(self, Entry entry):
        """Write or delete an entry."""
        self.entries[entry.kind, entry.name] = entry

    def remove_message(self, bytes name not None):
        """Take a message out of the outbox, which must contain it."""
        self.entries["message", name] = Entry("message", name, None)
        self.delivered += 1

    def restore_message(self, bytes name not None, bytes data not None):
        """Put a message back into the outbox under its former name, and so before the later ones of its pair."""
        self.entries["message", name] = Entry("message", name, data, 0.0)
        self.delivered -= 1

    @property
    def is_deletion(self):
        """Whether the changes remove data and add nothing but the records of that, or lead to a removal."""
        if self.advances_task:
            return True
        if self.fields.get("value") or self.messages:
            return False
        if self.may_use_reserve:
            return True
        cdef Entry entry
        cdef bint deletes = "value" in self.fields
        for entry in self.entries.values():
            if entry.value is not None and entry.kind in ("item", "reminder"):
                return False
            deletes = deletes or entry.value is None or entry.kind == "sweep"
        return deletes

    cpdef Py_ssize_t growth(self) except -1:
        """Return at least the number of bytes by which the changes enlarge a head. They add at most one result."""
        cdef tuple results = self.fields.get("results", ())
        last = results[len(results) - 1] if results else None
        get = self.fields.get
        return len(ENCODE((get("value"), last, self.generations, get("indexed"), get("journal")))) + COUNTER_BYTES

    def apply(self, address, Head head not None):
        """Return the new head, and add the entries that follow from it."""
        if self.incarnation:
            head = self.apply_erase(head)
        if self.generations:
            self.fields["generations"] = (head.generations or {}) | self.generations
        if self.messages or self.delivered:
            self.apply_messages(address, head)
        if not self.fields:
            return head
        head = with_fields(head, self.fields)
        if head.value or head.has_sweep or not (expires := head.expires):
            return head
        self.add(Entry("sweep", SWEEP_HEAD, b"", expires))  # no later call may come to drop the results of this head
        return REPLACE(head, has_sweep=True)

    cdef Head apply_erase(self, Head head):
        """Return the head that the other changes apply to. New reminders wait until the old ones are deleted."""
        if reminders := [entry for entry in self.entries.values() if entry.kind == "reminder"]:
            self.entries = {name: entry for name, entry in self.entries.items() if entry.kind != "reminder"}
            self.add(Entry("bundle", BUNDLE, ENCODE(reminders), 0.0))
        self.fields["results"] = tuple([
            result if result.incarnation == self.incarnation else result.without_contents()
            for result in self.fields.get("results", head.results)
        ])
        return REPLACE(head, generations=None, incarnation=self.incarnation, is_erasing=True, has_bundle=True, holding=0)

    cdef apply_messages(self, object address, Head head):
        # A key starts counting at the time in microseconds. Receivers may remember the numbers of an earlier key
        # with this name, whose component was removed, and would take lower ones for duplicates.
        cdef uint64_t sequence = head.sent or (max(int(self.messages[0].sent_at * 1e6), 0) if self.messages else 0)
        cdef StoredMessage message
        series = self.fields.get("series", head.series)
        for message in self.messages:
            sequence += 1
            name = message_name(pair_name(address, message.component, message.key, message.place, series), sequence)
            data = ENCODE(message) if message.signature else message.encode()
            self.entries["message", name] = Entry("message", name, data, 0.0)  # due at once, by any clock
        self.fields["sent"] = sequence
        self.fields["unsent"] = head.unsent + len(self.messages) - self.delivered
