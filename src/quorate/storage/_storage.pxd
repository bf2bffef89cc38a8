"""The native interface of storage, for the files of this package and for other packages.

The functions are listed by file, in the order in which ``_storage.pyx`` includes the files.
"""

from libc.stdint cimport int64_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cbool
from libcpp.string cimport string
from libcpp.vector cimport vector
from quorate._csrc cimport (
    ENTRY_BYTES_MAX, ENTRY_KINDS, buffer, buffer_new, buffer_release, buffer_retain, entries_release,
    entries_retain, entry, entry_bytes, entry_release, entry_slab, load_le32, load_le64, slab_close, slab_fill, slab_has_room,
    slab_open, store_le64,
)
from quorate._posix cimport *
from quorate.storage._csrc cimport *

# io.pxi: system calls on files

cdef enum:
    OP_OPEN
    OP_READ
    OP_WRITE
    OP_SYNC
    OP_FSYNC
    OP_RENAME
    OP_UNLINK
    OP_ALLOCATE
    OP_TRUNCATE
    OP_SYNC_DIRECTORY
    OP_COUNT

cdef cppclass FaultRule:
    int op
    uint64_t first  # the first matching call that fails, from 1
    uint64_t times  # how many calls fail from there on; 0: all
    uint64_t seen
    int error       # errno; 0: none
    int64_t limit   # bytes that a write may write; -1: all
    uint64_t delay_us
    string path     # a part of the path; empty: any

cdef cppclass FaultEvent:
    int op
    string path
    string other
    uint64_t offset
    string data

cdef cppclass FaultTable:
    pthread_mutex_t lock
    cbool recording
    vector[FaultRule] rules
    vector[FaultEvent] events
    vector[string] names  # by descriptor
    uint64_t *calls       # OP_COUNT of them

cdef class Faults:
    cdef FaultTable *table

cdef int io_open(FaultTable *faults, const char *path, int flags) noexcept nogil
cdef int io_close(int fd) noexcept nogil
cdef int64_t io_size(int fd) noexcept nogil
cdef int64_t io_read(FaultTable *faults, int fd, void *out, uint64_t size, uint64_t offset) noexcept nogil
cdef int io_write(FaultTable *faults, int fd, iovec *parts, int count, uint64_t offset) noexcept nogil
cdef int io_write_bytes(FaultTable *faults, int fd, const void *bytes, uint64_t size, uint64_t offset) noexcept nogil
cdef int io_sync(FaultTable *faults, int fd) noexcept nogil
cdef int io_fsync(FaultTable *faults, int fd) noexcept nogil
cdef int io_rename(FaultTable *faults, const char *old, const char *new) noexcept nogil
cdef int io_unlink(FaultTable *faults, const char *path) noexcept nogil
cdef int io_allocate(FaultTable *faults, int fd, uint64_t size) noexcept nogil
cdef int io_clear(FaultTable *faults, int fd, uint64_t size) noexcept nogil
cdef int io_truncate(FaultTable *faults, int fd, uint64_t size) noexcept nogil
cdef int io_sync_directory(FaultTable *faults, const char *path, int held) noexcept nogil
cdef FaultTable *table_of(Faults faults) noexcept

# wal.pxi: the write-ahead log, its threads and its queue

# The answers of wal_submit. Except with WAL_ACCEPTED, nothing was accepted.
cdef enum:
    WAL_ACCEPTED = 1
    WAL_BUSY = 0        # the queue is full; try again after the next notification
    WAL_FULL = -2       # the disk has no space for the next segment; until it has, only essential entries are accepted
    WAL_FAILED = -3     # a write or fsync failed; final
    WAL_INVALID = -4    # a rule of the log is violated; Submission.broken_rule says which
    WAL_TOO_LARGE = -5  # more than wal_submission_max(); submit it in parts
    WAL_CLOSED = -6

cdef enum:
    SCRATCH_BYTES = 1048576  # limit of encoded records that are not written yet
    SCRATCH_PARTS = 1000     # limit of parts in one vectored write, below IOV_MAX

cdef struct HardState:
    uint64_t term
    uint64_t vote    # 0: none
    uint64_t commit

cdef struct Position:
    uint64_t term
    uint64_t index

# Everything up to `ticket` is durable. (term, index) is the last entry at that ticket. The index alone would not do: another
# entry may have the same index by now.
cdef struct Completion:
    uint64_t ticket
    uint64_t term
    uint64_t index

cdef enum:
    SUBMIT_NOTHING = 0
    SUBMIT_BASE = 1     # a snapshot covers the entries up to `base`: remove them (compaction)
    SUBMIT_RESET = 2    # the snapshot at `base` replaces the whole log

cdef struct Submission:
    const HardState *hard_state # or NULL
    int base_kind           # SUBMIT_NOTHING, SUBMIT_BASE, SUBMIT_RESET
    Position base
    const entry *entries    # the log retains their buffers for as long as it needs them
    size_t count
    uint64_t first_index    # of entries[0]; the entries replace all from there on
    cbool essential         # accepted even if the disk is full, as long as there is a reserve
    const char *broken_rule # set by wal_submit with WAL_INVALID: the rule that is violated

cdef struct WalOp:
    uint64_t ticket
    HardState hard_state
    Position base
    uint64_t first_index
    uint64_t bytes
    size_t count
    int base_kind
    cbool has_hard_state

# Four bytes of a checksum in a file, which the watchdog reads back.
cdef struct Sample:
    uint64_t sequence    # of the segment; 0: none
    uint64_t end         # offset after them
    uint32_t word

cdef struct SegmentInfo:
    uint64_t sequence
    uint64_t last_index  # of the log when this segment began; no entry in earlier segments is higher
    Sample tail          # of its last durable record; zeros: it has none yet

# A file that a restart needs.
cdef cppclass NeededFile:
    string path
    uint64_t sequence    # 0 unless it is a segment
    uint64_t inode       # 0 unless it is being written
    uint64_t size
    vector[Sample] samples

cdef cppclass Watchdog:
    # Constant while its thread runs.
    cbool running
    pthread_t thread
    string root          # the data directory
    string lock_path
    string holder        # the content of LOCK
    int root_fd          # both owned by the DataDirectory
    int lock_fd
    vector[NeededFile] constant_files

    # Use these with the lock of the log.
    pthread_cond_t wakeup
    NeededFile snapshot     # the newest one; without a path if there is none
    vector[Sample] samples  # of batches since the last check; at most SAMPLES_MAX
    uint64_t stride         # one of so many batches is sampled

# Statistics since the log was opened. The quantiles are those of the last few thousand calls of fdatasync.
cdef struct WalStats:
    uint64_t batches
    uint64_t bytes
    uint64_t syncs
    uint64_t sync_sum_us
    uint64_t sync_max_us
    uint64_t sync_p50_us
    uint64_t sync_p99_us

cdef cppclass Wal:
    # Constant while the threads run.
    string directory        # of the segments, with a slash at the end
    FaultTable *faults      # for tests; else NULL
    segment_header identity # cluster, node, incarnation, segment_bytes; the rest is per segment
    cbool memory            # no files: every submission is complete at once
    cbool sync              # false in benchmarks only
    uint32_t group
    pthread_mutex_t reporting  # guards the next two, also during the call
    bint (*report_durable)(void *owner) noexcept nogil
    void *owner
    cbool is_corked         # these two belong to the thread that submits
    cbool owes_wakeup
    int notify_fd           # an eventfd or pipe of the owner, written when one of the fields below changes; or -1
    int pid
    pthread_t writer
    pthread_t preallocator
    cbool running

    # Shared by all threads; use them with `lock`.
    pthread_mutex_t lock
    pthread_cond_t writer_wakeup        # there are operations, or a reserve
    pthread_cond_t preallocator_wakeup  # there is a reserve to create, or a segment to delete
    pthread_cond_t progress             # for callers that wait: something is durable, the log failed, or it has space
    vector[WalOp] ops
    vector[entry] entries
    uint64_t pending_bytes      # accepted, and not written yet
    uint64_t pending_entries
    uint64_t active_left        # free bytes in the active segment
    uint64_t next_ticket
    Completion completion
    HardState submitted_hard_state
    Position submitted_last
    Position submitted_base
    vector[SegmentInfo] segments
    vector[uint64_t] obsolete   # sequence numbers of segments to be recycled or deleted, ascending
    cbool reserve_ready
    uint64_t kept_index         # segments with later entries stay, even if the base covers them
    cbool needs_reserve         # a submission waits for it
    cbool has_large_batches     # the last segment had, so the next reserve need not be written in advance
    cbool is_hurried            # see wal_hurry
    uint64_t busy_until_us      # of CLOCK_MONOTONIC: until then housekeeping is paced
    cbool full                  # there is no reserve, and the last attempt to create one failed
    cbool blocked               # the writer waits for disk space; only the writer sets it
    int full_error
    cbool stopping
    int error                   # 0, or -errno: final
    const char *failed_operation
    string error_path
    uint64_t error_offset
    string loss                 # which file is lost and how, if that is the error
    uint64_t active_inode       # of the last of `segments`
    Watchdog watchdog
    uint64_t batches            # for WalStats
    uint64_t bytes_written
    histogram sync_times_us

    # Used by the preallocator only.
    cbool recycled          # `reserve.new` is an old segment that will become the next reserve

    # Open in advance, so that the log can change segments even if the process has no free descriptor.
    int directory_fd        # constant while the threads run
    int reserve_fd          # set by the preallocator before `reserve_ready`, taken by the writer after; or -1
    cbool reserve_is_written  # likewise: its zeros were written, and not only promised by the file system

    # Used by the writer only.
    int fd
    uint64_t sequence
    uint32_t salt
    uint64_t random
    record_cursor cursor        # after the last encoded record
    uint64_t flushed            # file offset up to which the encoded records are written
    uint64_t written_end        # the blocks of the active segment were written before, up to this offset
    uint64_t first_batch        # the value of `batches` when that segment began
    HardState hard_state        # as written
    uint64_t requested_commit   # written after the entries that it covers
    Position last
    Position base
    vector[WalOp] working_ops
    vector[entry] working_entries
    uint8_t *scratch
    size_t scratch_used
    iovec *parts
    iovec *writing          # copy of `parts`, because a write changes it
    int part_count
    record staged           # the newest record, which is encoded when it is known whether it ends the batch
    const uint8_t *staged_payload
    uint8_t *staged_vote    # 8 bytes
    cbool has_staged

cdef Wal *wal_new() except NULL
cdef void wal_free(Wal *wal) noexcept nogil
cdef int wal_start(Wal *wal) except -1
cdef void wal_stop(Wal *wal) noexcept nogil
cdef void wal_set_reporter(Wal *wal, bint (*report_durable)(void *owner) noexcept nogil, void *owner) noexcept nogil
cdef void wal_cork(Wal *wal, cbool is_corked) noexcept nogil
cdef int wal_submit(Wal *wal, Submission *submission, uint64_t *ticket) noexcept nogil
cdef int wal_state(Wal *wal, Completion *completion, cbool *full) noexcept nogil
cdef void wal_stats(Wal *wal, WalStats *out) noexcept nogil
cdef uint64_t wal_submission_max(Wal *wal) noexcept nogil
cdef int wal_wait(Wal *wal, uint64_t ticket, double seconds) noexcept nogil
cdef void wal_keep_after(Wal *wal, uint64_t index) noexcept nogil
cdef uint64_t wal_file_bytes(Wal *wal) noexcept nogil

# pacing.pxi: housekeeping yields to the log

# The pace of one piece of work. Its next step may begin when either of the two is due.
cdef struct Pacer:
    Wal *wal
    uint64_t ratio
    uint64_t due_us
    uint64_t due_log_bytes  # a value of Wal.bytes_written

cdef void wal_hurry(Wal *wal, cbool is_hurried) noexcept nogil
cdef void pacer_begin(Pacer *pacer, Wal *wal, uint64_t ratio) noexcept nogil
cdef cbool pacer_is_unused(const Pacer *pacer) noexcept nogil
cdef cbool pacer_wait(Pacer *pacer, uint64_t bytes) noexcept nogil
cdef int open_for_discard(const char *path) noexcept nogil
cdef void discard_file(Wal *wal, int fd) noexcept nogil

# fetch.pxi: reading entries back

cdef struct EntryRange:
    uint64_t first_index
    uint64_t last_index
    uint64_t term       # of all of them
    uint64_t max_bytes  # of their payloads; the first entry may exceed it

# Where a reader has stopped. It starts as zeros.
cdef struct Bookmark:
    uint64_t index      # of the last entry that it has returned
    uint64_t sequence
    uint64_t offset     # of the next record; 0: the header of the segment comes first
    uint32_t salt
    uint32_t chain

cdef int wal_fetch(Wal *wal, Bookmark *bookmark, EntryRange wanted, vector[entry] *out) noexcept nogil

# segment.pxi: records into segment files

cdef enum:
    SEAL_BYTES = 40        # record_size(0), kept free at the end of each segment
    SEGMENT_PREFACE = 88   # base (40) and hard state (48) at the beginning of each segment

cdef string segment_path(Wal *wal, uint64_t sequence) noexcept nogil
cdef string reserve_path(Wal *wal) noexcept nogil
cdef int segment_build(Wal *wal) noexcept nogil
cdef int segment_activate(Wal *wal, uint64_t sequence, uint32_t chain_in, int *fd, uint32_t *chain) noexcept nogil
cdef int segment_fill(Wal *wal, int fd, uint64_t start, uint64_t end, cbool paced) noexcept nogil
cdef int log_fail(Wal *wal, int error, const char *operation, const char *path, uint64_t offset) noexcept nogil
cdef int log_put(Wal *wal, int kind, uint64_t term, uint64_t index, const uint8_t *payload,
                 uint32_t length) noexcept nogil
cdef int log_put_hard_state(Wal *wal, const HardState *hard) noexcept nogil
cdef int log_end_batch(Wal *wal) noexcept nogil
cdef int log_write_preface(Wal *wal) noexcept nogil

# watchdog.pxi: deleted and replaced files

cdef int wal_watch(Wal *wal, object directory, const string &snapshot_path) except -1
cdef void wal_watch_snapshot(Wal *wal, const string &path, int fd) noexcept nogil
cdef string wal_loss(Wal *wal) noexcept nogil

# replay.pxi: reading the segments at the start

# Entries of one term in one segment. Their records follow each other, with none of other entries between them.
cdef struct Extent:
    uint64_t first_index
    uint64_t last_index
    uint64_t term
    Bookmark first           # at the record of the first one
    uint64_t end_offset      # none of their records reaches beyond it

cdef cppclass Replay:
    HardState hard_state
    Position base            # a snapshot covers the entries up to here
    Position last            # the last entry; without any, the base
    Position start           # the entry before the first one
    vector[Extent] extents   # in the order of their indexes; they cover the entries from start.index + 1 on
    Bookmark current         # at the record that is being checked
    uint32_t group
    uint64_t records
    cbool began              # whether a segment was read
    uint64_t batch_start     # offset of the last batch in the newest segment

cdef class Replayed:
    cdef Replay *replay
    cdef readonly list segments      # of (file, sequence, last index before it, sealed, offset after the last record)
    cdef readonly list last_batches  # of (file, offset, end offset): the last batch of each segment
    cdef readonly object cut         # None, or the torn tail: (file, offset, length, reason)
    cdef readonly object orphan      # path of an empty last segment after one without a seal, or None
    cdef readonly bytes cluster
    cdef readonly object node
    cdef readonly object incarnation
    cdef readonly object segment_bytes
    cdef record_cursor cursor        # of the active segment
    cdef uint32_t salt
    cdef Faults faults

cdef class Pieces:
    cdef vector[entry] entries       # each owns a reference to its buffer
    cdef uint64_t first_index        # of those
    cdef Replayed replayed
    cdef size_t extent               # that is being read
    cdef Bookmark bookmark           # in it; with offset 0 before its first piece
    cdef bint read(self) except -1

cdef Replay *replay_new() except NULL
cdef void replay_begin(Replay *replay, const segment_header *header) noexcept nogil
cdef const char *replay_record(Replay *replay, const record *fields, const uint8_t *payload) noexcept nogil

# chunks.pxi: snapshot files for native threads

cdef cppclass Writer:
    FaultTable *faults
    string path           # of the unfinished file; empty in memory
    string final_path
    string directory
    int fd
    uint32_t salt
    uint32_t chain
    uint64_t term
    uint64_t index
    uint64_t id
    uint32_t chunk_bytes
    uint64_t offset       # in the file, after the last complete chunk
    uint64_t chunks
    uint64_t content      # bytes of content, including `filled`
    uint32_t filled       # bytes in the chunk that is being filled
    uint64_t unsynced
    uint8_t *chunk        # a whole record: header, payload, trailer
    cbool finished
    cbool memory
    const char *reason    # of the last failure

cdef cppclass Reader:
    FaultTable *faults
    int fd
    uint32_t salt
    uint32_t head_chain
    uint64_t term
    uint64_t index
    snapshot_head head
    uint8_t *head_bytes   # head.configuration points into it
    uint64_t first        # offset of the first chunk
    uint64_t chunks
    uint64_t content      # bytes of the content
    uint8_t *chunk        # the newest chunk that was read, with the trailer before it
    int64_t cached        # its number, or -1
    const char *reason    # of the last failure
    uint64_t reason_offset

# All return 0 or a count, or -errno. -EBADMSG: the file is damaged at `reason_offset`, and `reason` says how.
cdef Writer *writer_new(FaultTable *faults) except NULL nogil
cdef void writer_free(Writer *writer) noexcept nogil
cdef string snapshot_file(const string &directory, uint64_t index, uint64_t term, const char *ending) noexcept nogil
cdef int snapshot_remove(FaultTable *faults, const string &directory, uint64_t index, uint64_t term) noexcept nogil
cdef void writer_set_path(Writer *writer, const string &directory, uint64_t index, uint64_t term) noexcept nogil
cdef int writer_begin(Writer *writer, const snapshot_head *head, uint64_t term, uint64_t index,
                      uint32_t salt) noexcept nogil
cdef int writer_resume(Writer *writer, Reader *reader) noexcept nogil
cdef int writer_append(Writer *writer, const uint8_t *bytes, uint64_t size) noexcept nogil
cdef int writer_seal(Writer *writer) noexcept nogil
cdef int writer_publish(Writer *writer) noexcept nogil
cdef int writer_finish(Writer *writer) noexcept nogil
cdef Reader *reader_new(FaultTable *faults) except NULL nogil
cdef void reader_free(Reader *reader) noexcept nogil
cdef int reader_head(Reader *reader) noexcept nogil
cdef int reader_open(Reader *reader, int fd) noexcept nogil
cdef int64_t reader_read(Reader *reader, uint64_t offset, uint8_t *out, uint64_t size) noexcept nogil
cdef int reader_prove(Reader *reader, Pacer *pacer) noexcept nogil

# log.pxi: the Python class for a log. Native code uses its `wal` and `recovered`.

cdef class Log:
    cdef Wal *wal                    # valid until close(); native threads must not use it after that
    cdef readonly Replayed recovered # None with durability="memory"
    cdef readonly object report      # sentences about repairs when the log was opened
    cdef readonly object directory   # the DataDirectory, or None
    cdef readonly object identity
    cdef Faults faults
    cdef bint closed_
    cdef Bookmark bookmark           # of fetch(), which holds the GIL

# snapshot.pxi: the Python classes for snapshots

cdef class SnapshotWriter:
    cdef Writer *native
    cdef readonly object path
    cdef readonly object meta
    cdef Faults faults
    cdef object owner

cdef class SnapshotReader:
    cdef Reader *native
    cdef readonly object path
    cdef readonly object meta
    cdef Faults faults
