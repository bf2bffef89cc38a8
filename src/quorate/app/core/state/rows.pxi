# The names and values of the rows that entries have in the cluster. stores/cluster.py describes them, and reads them.

cdef object ENCODE_JSON = msgspec.json.Encoder().encode, PACK_TIME = struct.Struct(">d").pack
cdef frozenset TIMED_KINDS = frozenset(TIMED)


cdef inline bytes as_bytes(object data):
    return data if type(data) is bytes else bytes(data)


cdef append_part(string &row, bytes part):
    """Append percent-encoded bytes and a slash, as ``urllib.parse.quote(part, safe="")`` encodes them."""
    cdef const char *digits = b"0123456789ABCDEF"
    cdef uint8_t byte
    for byte in part:
        if c"a" <= (byte | 32) <= c"z" or c"0" <= byte <= c"9" or byte in b"_.-~":
            row.push_back(byte)
        else:
            row.push_back(c"%")
            row.push_back(digits[byte >> 4])
            row.push_back(digits[byte & 15])
    row.push_back(c"/")


cdef inline append_bytes(string &row, bytes data):
    row.append(<const char *>data, len(data))


cdef append_folder(string &row, object name):
    cdef Py_ssize_t size = 0
    cdef const char *text = PyUnicode_AsUTF8AndSize(name, &size)
    row.append(text, size)
    row.push_back(c"/")


@cython.nonecheck(True)
cpdef bytes entry_row(Address address, str kind, name, bytes prefix=b""):
    """Return the name of an entry's row."""
    cdef string row
    cdef bint is_index = kind == "index", is_reminder = kind == "reminder", is_timed = kind in TIMED_KINDS
    key, name = as_bytes(address.key), as_bytes(name)
    row.reserve(256)
    append_bytes(row, prefix)
    append_folder(row, "search" if is_index else "reminders" if is_reminder else "timed" if is_timed else "entries")
    append_folder(row, address.component)
    if is_timed:
        append_part(row, (f"{address.slot}" if isinstance(address.slot, int) else address.slot).encode())
    if is_index:
        append_bytes(row, name)
    elif is_reminder:
        append_part(row, name)
    else:
        append_folder(row, kind)
        append_part(row, key)
    append_bytes(row, key if is_index or is_reminder else name)
    return row


@cython.nonecheck(True)
cpdef encode_entry(Entry entry):
    """Return the value of an entry's row."""
    assert entry.value is not None, "a deletion has no value to encode"
    if entry.kind == "index":
        return ENCODE_JSON(len(entry.name))
    if entry.kind == "reminder":
        return ENCODE_JSON(entry.due)
    return PACK_TIME(entry.due) + entry.value if entry.kind in TIMED_KINDS else entry.value
