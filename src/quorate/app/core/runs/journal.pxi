# The short form of a step in a head. workflows/short_journal.py describes it, and reads it.


def pack_step(str key not None, entry, str last_line not None, bint has_scalars):
    """Return the short form of an outcome, or None if that would not keep all of it.

    ``last_line`` is that of the previous step in this form, or empty.
    """
    cdef str line = entry.line
    cdef Py_ssize_t colon = line.rfind(":")
    started, ended, arguments, value, position = entry.started, entry.ended, entry.arguments, entry.value, entry.position
    if not arguments or entry != type(entry)(
        "step", key[: key.rfind("#")], started, line, entry.digest, arguments, False, position, False, ended, value,
        None, 1,
    ):
        return None
    place = int(line[colon + 1 :]) if colon > 0 and last_line[: last_line.rfind(":") + 1] == line[: colon + 1] else line
    fields = (key, position, ended, <int64_t>max((<double>ended - <double>started) * 1e6, 0.0), place, arguments, value)
    return RAW(ENCODE(fields if has_scalars else fields + (entry.digest,)))
