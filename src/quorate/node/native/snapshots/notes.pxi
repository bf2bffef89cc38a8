"""Small files in the data directory, for what a node should still know after a restart, such as that a disk went back in time.
storage/layout.py lists them.

A node works without them, and then only notices less. So a note that is damaged, or is left from another incarnation, counts
as missing.
"""

cdef enum:
    NOTE_VERSION = 1
    NOTE_HEADER = 13  # u32 CRC32C of the rest, u8 version, u64 incarnation

cdef dict NOTE_NAMES = {name: f"/{name}".encode() for name in layout.NOTES}  # owns the four texts below
cdef const char *HISTORY_NOTE = NOTE_NAMES[layout.HISTORY]
cdef const char *ACKNOWLEDGED_NOTE = NOTE_NAMES[layout.ACKNOWLEDGED]
cdef const char *OUTVOTED_NOTE = NOTE_NAMES[layout.OUTVOTED]
cdef const char *AGES_NOTE = NOTE_NAMES[layout.AGES]


cdef int write_note(Snapshots *snapshots, const char *name, const vector[uint8_t] *content) except -1 nogil:
    """Replace a note, durably. Return 0 or a positive errno. This waits for the disk."""
    cdef string path = snapshots.data_directory
    cdef string unfinished
    cdef vector[uint8_t] note
    cdef int fd, result
    if snapshots.in_memory:
        return 0
    path.append(name)
    unfinished = path
    unfinished.append(b".new")
    note.resize(NOTE_HEADER + content.size())
    note[4] = NOTE_VERSION
    store_le64(&note[5], snapshots.incarnation)
    memcpy(note.data() + <int>NOTE_HEADER, content.const_data(), content.size())
    store_le32(note.data(), crc32c(0, &note[4], note.size() - 4))
    fd = io_open(snapshots.faults, unfinished.c_str(), O_WRONLY | O_CREAT | O_TRUNC)
    if fd < 0:
        return -fd
    result = io_write_bytes(snapshots.faults, fd, note.data(), note.size(), 0)
    if result == 0:
        result = io_fsync(snapshots.faults, fd)
    io_close(fd)
    if result == 0:
        result = io_rename(snapshots.faults, unfinished.c_str(), path.c_str())
    if result < 0:
        io_unlink(snapshots.faults, unfinished.c_str())
        return -result
    return -io_sync_directory(snapshots.faults, snapshots.data_directory.c_str(), -1)


cdef int write_ages_note(Snapshots *snapshots, const vector[uint8_t] *content) except -1 nogil:
    """Like write_note(), but leave a directory alone that may no longer be this node's."""
    return write_note(snapshots, AGES_NOTE, content) if wal_loss(snapshots.wal).empty() else 0


cdef bytes read_note(object storage, const char *name):
    """Return the content of a note, or no bytes. Raises StorageError if the file exists and cannot be read."""
    cdef bytes note
    cdef const uint8_t *at
    if storage.directory is None:
        return b""
    path = f"{storage.directory.path}{name.decode()}"
    try:
        with open(path, "rb") as file:
            note = file.read()
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise StorageError(f"cannot read the file: {error.strerror}", file=path, advice="Check its owner and rights") from error
    at = note
    if len(note) < NOTE_HEADER or load_le32(at) != crc32c(0, at + 4, len(note) - 4) or at[4] != NOTE_VERSION:
        return b""
    return note[NOTE_HEADER:] if load_le64(at + 5) == storage.identity.incarnation else b""
