# distutils: language = c
"""The checks of `keys.py` that nearly every request makes, and the local read, which is little more than such a check."""

from cpython.unicode cimport PyUnicode_AsUTF8String
from libc.math cimport ceil
from libc.stdint cimport uint64_t

from quorate import limits
from quorate.errors import InvalidArgument, LimitExceeded

cdef Py_ssize_t KEY_BYTES_MAX = limits.KEY_BYTES_MAX, VALUE_BYTES_MAX = limits.VALUE_BYTES_MAX
cdef Py_ssize_t PERMIT_NAME_MAX = limits.PERMIT_NAME_MAX
cdef object TTL_MAX_SECONDS = 1_000_000_000  # KEY_TTL_MAX_MS in csrc/command.h
cdef Py_ssize_t GET_MANY_KEYS_MAX = 10_000  # QUERY_KEYS_MAX in csrc/request.h
cdef object LAST_TOKEN = 0xFFFF_FFFF_FFFF_FFFF


cpdef bytes_of(key, noun):
    """Return the bytes of a key or name. ``noun`` is what an error calls it."""
    if isinstance(key, bytes):
        return key
    if isinstance(key, str):
        try:
            return PyUnicode_AsUTF8String(key) if type(key) is str else key.encode()
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"invalid {noun} {key!r}: not valid UTF-8 ({error.reason})") from None
    raise InvalidArgument(f"invalid {noun}: expected str or bytes, not {type(key).__name__}")


cpdef key_of(key, prefix=b""):
    """Return the bytes of a key inside a namespace.

    >>> key_of("rate", b"app/")
    b'app/rate'
    """
    raw = bytes_of(key, "key")
    if not raw:
        raise InvalidArgument("invalid key: a key cannot be empty")
    if prefix:
        raw = prefix + raw
    if len(raw) > KEY_BYTES_MAX:
        raise InvalidArgument(
            f"key too long: {len(raw)} bytes including the namespace, at most {KEY_BYTES_MAX} are allowed"
        )
    return raw


def keys_of(keys, prefix, /):
    """Return the bytes of the keys of ``get_many`` inside a namespace."""
    if isinstance(keys, (str, bytes)):
        raise InvalidArgument(f"invalid keys {keys!r}: expected a list of keys, not a single one")
    try:
        iterator = iter(keys)
    except TypeError:
        raise InvalidArgument(f"invalid keys: expected a list of keys, not {type(keys).__name__}") from None
    cdef list raw = []
    for key in iterator:
        if len(raw) == GET_MANY_KEYS_MAX:
            raise LimitExceeded(f"too many keys: at most {GET_MANY_KEYS_MAX:,} can be read at once; read fewer, or a range")
        raw.append(key_of(key, prefix))
    return raw


def ttl_ms_of(ttl, owned):
    """Check a time to live, and round it up, so that no key expires early."""
    if isinstance(ttl, bool) or not isinstance(ttl, (int, float)) or not 0 < ttl <= TTL_MAX_SECONDS:
        raise InvalidArgument(
            f"invalid ttl {ttl!r}: expected seconds above 0 and up to 10**9, or None for a key that does not expire"
        )
    if owned:
        raise InvalidArgument(f"a key with ttl={ttl!r} cannot belong to a session; omit either the ttl or the session")
    return <uint64_t> ceil(<double> ttl * 1000)


def value_of(value):
    """Return the bytes of a value. Raises InvalidArgument for text, whose encoding the reader could not know."""
    if not isinstance(value, bytes):
        if isinstance(value, str):
            raise InvalidArgument("invalid value: expected bytes, not str; encode the text first: value.encode()")
        try:
            value = bytes(memoryview(value))
        except TypeError:
            raise InvalidArgument(f"invalid value: expected bytes, not {type(value).__name__}") from None
    if len(value) > VALUE_BYTES_MAX:
        raise InvalidArgument(f"value too long: {len(value)} bytes, at most {VALUE_BYTES_MAX} are allowed")
    return value


cpdef name_of(name, prefix, of="lock"):
    """Return the bytes of the name of a lock, or of another recipe, inside a namespace."""
    raw = bytes_of(name, f"{of} name")
    if not raw or len(prefix) + len(raw) > PERMIT_NAME_MAX:
        raise InvalidArgument(
            f"invalid {of} name: {len(raw)} bytes, expected 1 to {PERMIT_NAME_MAX} including the namespace"
        )
    return prefix + raw


def fence_of(fence, prefix):
    """Return (name of the lock inside the namespace, token)."""
    if fence is None:
        return None
    try:
        lock, token = fence
    except (TypeError, ValueError):
        raise InvalidArgument(f"invalid if_fence {fence!r}: expected (lock name, token)") from None
    name = name_of(lock, prefix)
    if isinstance(token, bool) or not isinstance(token, int) or not 0 < token <= LAST_TOKEN:
        raise InvalidArgument(f"invalid token {token!r}: expected the positive integer that came with the lock")
    return name, token


def read_key(reader, key, prefix, /):
    """Return a key of a namespace from the copy of the store in this process, or None."""
    row = reader.get(key_of(key, prefix))
    return row.without(len(prefix)) if prefix and row is not None else row


def rows_inside(list rows, prefix, /):
    """Return rows, which may be None, as a namespace shows them."""
    return [None if row is None else row.without(len(prefix)) for row in rows] if prefix else rows


def young_copy(backend, max_age, /):
    """Return the copy in this process, or None. Also None if it is too old, or if ``max_age`` is invalid."""
    if max_age is None or (type(max_age) in (int, float) and backend.age <= max_age < 1e9):
        return backend.copy()
    return None
