"""The C kernels and system calls that only storage uses."""

from libc.stdint cimport uint16_t, uint32_t, uint64_t, uint8_t

cdef extern from "histogram.h" nogil:
    ctypedef struct histogram:
        uint64_t total
        uint64_t sum
        uint64_t most
    void histogram_add(histogram *times, uint64_t value)
    uint64_t histogram_quantile(const histogram *times, uint32_t thousandths)


cdef extern from "crc32c.h" nogil:
    uint32_t crc32c(uint32_t crc, const void *bytes, size_t length)


cdef extern from "record.h" nogil:
    enum:
        RECORD_HEADER
        RECORD_TRAILER
        RECORD_ALIGNMENT
        RECORD_PAYLOAD_MAX
        SEGMENT_HEADER
        SEGMENT_FORMAT
        RECORD_ENTRY
        RECORD_HARD_STATE
        RECORD_BASE
        RECORD_RESET
        RECORD_MARK
        RECORD_SEAL
        RECORD_SNAPSHOT_HEAD
        RECORD_SNAPSHOT_CHUNK
        RECORD_SNAPSHOT_END
        RECORD_ENDS_BATCH
    ctypedef struct record:
        uint64_t term
        uint64_t index
        uint32_t group
        uint32_t length
        uint16_t batch
        uint16_t zero_sectors
        uint8_t kind
        uint8_t flags
    ctypedef struct record_cursor:
        uint64_t offset
        uint32_t chain
        uint16_t batch
        uint8_t ended
    ctypedef enum record_status:
        RECORD_GOOD
        RECORD_FILL
        RECORD_TORN
        RECORD_CORRUPT
        RECORD_NO_SPACE
    ctypedef struct segment_header:
        uint64_t sequence
        uint64_t segment_bytes
        uint8_t *cluster
        uint64_t node
        uint64_t incarnation
        uint64_t last_index
        uint64_t last_term
        uint32_t salt
        uint32_t chain_in
        uint32_t format
    uint64_t record_size(uint64_t length)
    uint16_t record_zero_sectors(uint64_t offset, const void *payload, uint32_t length)
    void record_encode_header(uint8_t *out, const record *fields, uint32_t salt)
    uint32_t record_encode_trailer(uint8_t *out, const uint8_t *header, const void *payload, uint32_t length,
                                   uint32_t chain)
    uint32_t record_encode(uint8_t *out, const record *fields, const void *payload, uint32_t salt, uint32_t chain)
    int record_decode_header(const uint8_t *bytes, uint32_t salt, record *fields)
    int record_verify(const uint8_t *header, const uint8_t *payload_and_trailer, const record *fields, uint32_t chain,
                      uint32_t *next_chain)
    record_status record_scan(const uint8_t *bytes, uint64_t size, uint32_t salt, record_cursor *cursor, record *fields,
                              const uint8_t **payload, const char **reason)
    uint32_t segment_encode_header(uint8_t *out, const segment_header *fields)
    int segment_decode_header(const uint8_t *bytes, segment_header *fields, uint32_t *chain)
    int record_is_zero(const uint8_t *bytes, uint64_t size)

cdef extern from "<sys/uio.h>" nogil:
    ctypedef struct iovec:
        void *iov_base
        size_t iov_len


cdef extern from "<fcntl.h>" nogil:
    enum:
        O_CLOEXEC
        O_RDWR
        O_WRONLY
        O_CREAT
        O_TRUNC
        O_DIRECTORY

cdef extern from "<sys/file.h>" nogil:
    enum:
        LOCK_EX
        LOCK_NB
    int flock(int fd, int operation)

cdef extern from "snapshot.h" nogil:
    enum:
        SNAPSHOT_FORMAT
        SNAPSHOT_PROLOGUE
        SNAPSHOT_HEAD_FIXED
        SNAPSHOT_END_BYTES
        SNAPSHOT_CHUNK_MAX
        SNAPSHOT_CONFIGURATION_MAX
    ctypedef struct snapshot_head:
        uint8_t *cluster
        uint64_t node
        uint64_t incarnation
        uint64_t id
        uint64_t configuration_index
        uint64_t content_format
        uint32_t chunk_bytes
        uint32_t configuration_length
        const uint8_t *configuration
    uint32_t snapshot_encode_prologue(uint8_t *out, uint32_t salt)
    int snapshot_decode_prologue(const uint8_t *bytes, uint32_t *salt, uint32_t *chain)
    void snapshot_encode_head(uint8_t *out, const snapshot_head *head)
    int snapshot_decode_head(const uint8_t *payload, uint32_t length, snapshot_head *head)
    uint64_t snapshot_chunk_offset(uint64_t first, uint64_t number, uint32_t chunk_bytes)
