# From a new value to the changes of its index rows. Pure. state/indexer.py explains the rows. values/terms.py explains
# terms, and encodes the parts that are neither text nor floats. Stored rows depend on these encodings.

cdef extern from "Python.h":
    bytes PyUnicode_AsEncodedString(object text, const char *encoding, const char *errors)

TERM_BYTES_MAX = 512

cdef int64_t EXACT_INT_MAX = 1 << 53  # a float holds every integer up to this one


cdef append_text(string &data, object text):
    cdef char byte
    data.push_back(c"s")
    for byte in PyUnicode_AsEncodedString(text, "utf-8", "surrogatepass"):
        data.push_back(byte)
        if byte == 0:
            data.push_back(<char>0xFF)
    data.push_back(0)
    data.push_back(1)


cdef append_float(string &data, double number):
    cdef uint64_t bits = 0
    cdef int shift
    if number != number:
        raise ValueError("NaN cannot be ordered: use None, or another number")
    memcpy(&bits, &number, sizeof(bits))
    bits = ~bits if number < 0 else bits | (<uint64_t>1 << 63)  # -0.0 gets the bytes of 0.0
    data.push_back(c"n")
    for shift in range(56, -8, -8):
        data.push_back(<char>(bits >> shift))
    data.push_back(c"=")


cdef bint is_exact_int(object part) except -1:
    cdef int overflow = 0
    if type(part) is not int:
        return False
    cdef int64_t number = PyLong_AsLongAndOverflow(part, &overflow)
    return not overflow and -EXACT_INT_MAX <= number <= EXACT_INT_MAX


def encode_text_part(text):
    """Return the bytes of text in a term."""
    cdef string data
    append_text(data, text)
    return <bytes>data


def encode_float_part(double number):
    """Return the bytes of a float in a term. Raises ValueError for NaN."""
    cdef string data
    append_float(data, number)
    return <bytes>data


cpdef bytes join_term(bytes prefix, term, encode_part):
    """Return a prefix and the bytes of a term. ``encode_part`` gets the less common parts. Raises ValueError."""
    cdef string data = prefix
    for part in term if isinstance(term, tuple) else (term,):
        if type(part) is str:
            append_text(data, part)
        elif type(part) is float or is_exact_int(part):
            append_float(data, part)
        else:
            data.append(<string>encode_part(part))
    size = <Py_ssize_t>data.size() - len(prefix)
    if size > TERM_BYTES_MAX:
        raise ValueError(f"the result has {size} bytes: expected at most {TERM_BYTES_MAX}; use a prefix or a hash")
    data.push_back(c".")
    return data


cdef class BaseIndexer:
    """The indexes of one component in one worker."""

    cdef public set written  # the indexes whose rows this worker writes; until a build starts, it only runs the function
    cdef object definition, cls, encode_part
    cdef list indexes  # the name, the prefix of the rows, the type and the function of each
    cdef dict decoders  # by the name of the index
    cdef tuple checked  # the value of the last check, which is usually also the value of the next update
    cdef dict checked_rows

    _refuse = abstract

    def __init__(self, definition, list indexes not None, encode_part):
        self.definition, self.cls, self.indexes, self.encode_part = definition, definition.cls, indexes, encode_part
        self.written, self.decoders = set(), {}

    cpdef check(self, schema, tuple value, shown, decoded=None):
        """Raise InvalidArgument if a value cannot be indexed. ``decoded`` must be what its bytes read back as."""
        cdef dict errors = {}
        rows = BaseIndexer._evaluate(self, schema, value, decoded, errors)
        if errors:
            self._refuse(errors, shown)
        self.checked, self.checked_rows = value, rows

    def update(self, Head head not None, Changes changes not None, shown):
        """Add the changes of index rows that follow from a new value. Raises InvalidArgument."""
        cdef tuple value = changes.fields["value"]
        if value and value is not self.checked:
            BaseIndexer.check(self, changes.fields.get("schema", head.schema), value, shown)
        cdef dict rows = self.checked_rows if value else {}
        self.checked = None
        if tuple([row for row in rows.values()]) != head.indexed:
            BaseIndexer._replace(self, head, changes, rows)

    @cython.nonecheck(True)
    cpdef _replace(self, Head head, Changes changes, dict rows):
        cdef tuple old = head.indexed, new = tuple([row for name, row in rows.items() if name in self.written])
        if new != old:
            changes.fields["indexed"] = new
            for row in old:
                if row not in new:
                    changes.entries["index", row] = Entry("index", row, None)
            for row in new:
                if row not in old:
                    changes.entries["index", row] = Entry("index", row, b"")

    cpdef dict _evaluate(self, schema, tuple value, decoded, dict errors):
        """Return the row of each index that has one for a value, and add the others' exceptions to ``errors``."""
        cdef dict rows = {}
        cdef object decoded_as = type(decoded)
        if not value:
            return rows
        for name, prefix, expected, function in self.indexes:
            try:
                if decoded is None or expected is not decoded_as:  # the stored bytes, so that a write and a build agree
                    decoded = self.decode(name, schema, value[0], expected)
                    decoded_as = expected
                if (term := function(decoded)) is not None:
                    rows[name] = join_term(prefix, term, self.encode_part)
            except KeyboardInterrupt:
                raise
            except BaseException as error:  # nothing that user code raises may crash the worker
                errors[name] = error
        return rows

    cdef object decode(self, object name, object schema, object data, object expected):
        if schema != self.cls.schema:
            return self.definition.decode_state(schema, data, expected)
        if (decoder := self.decoders.get(name)) is None:
            decoder = self.decoders[name] = self.definition.extensions.codec.decoder_for(expected)
        return decoder.decode(data)
