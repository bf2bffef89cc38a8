# Encodes the journal entries that are stored in a key's head, its main row. state/short_journal.py
# describes the forms and decodes them.

cdef Py_ssize_t ENTRY_FIELDS = len(JournalEntry.__struct_fields__)
# The values that the short form of a step assumes for the fields that it omits. `...` stands for any value.
cdef JournalEntry USUAL_STEP = JournalEntry("step", ..., ..., ..., ..., ..., position=..., ended=..., value=..., attempts=1)


@cython.nonecheck(True)
cpdef pack_entry(str name, JournalEntry entry, RunRecord record):
    """Return the stored form of a journal entry: the run's input, the run's end, or a step's outcome."""
    if (name != INPUT_NAME and name != END_NAME) or entry.error is not None or entry.resumed:
        return RAW(ENCODE((name, entry)))
    is_in_record = entry.started == (record.started if name == INPUT_NAME else record.ended)
    return RAW(ENCODE((name, None if is_in_record else entry.started, entry.value)))


cdef bint is_usual_step(JournalEntry entry) except -1:
    """Return whether every field that the short form omits has the value that the decoder assumes."""
    cdef PyObject **usual = slots_of(USUAL_STEP)
    cdef PyObject **actual = slots_of(entry)
    for at in range(ENTRY_FIELDS):
        if actual[at] != usual[at] and <object>usual[at] is not ... and <object>actual[at] != <object>usual[at]:
            return False
    return True


@cython.nonecheck(True)
cpdef pack_step(str key, JournalEntry entry, str last_line, bint has_scalars):
    """Return the short form of a step's outcome, or None if that form would lose information.

    ``last_line`` is the source line of the previous step that was stored in the short form, or empty. ``has_scalars``
    says that the digest can be computed from the arguments, and so need not be stored.
    """
    cdef str name = entry.name
    if not (entry.arguments and is_usual_step(entry) and key.rfind("#") == len(name) and key.startswith(name)):
        return None
    cdef str line = entry.line
    cdef Py_ssize_t colon = line.rfind(":")
    is_in_same_file = colon > 0 and (last_line is line or last_line[: last_line.rfind(":") + 1] == line[: colon + 1])
    fields = (
        key, entry.position, entry.ended, <int64_t>max((<double>entry.ended - <double>entry.started) * 1e6, 0.0),
        int(line[colon + 1 :]) if is_in_same_file else line, entry.arguments, entry.value,
    )
    return RAW(ENCODE(fields if has_scalars else fields + (entry.digest,)))
