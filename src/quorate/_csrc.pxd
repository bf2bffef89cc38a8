"""The C kernels of ``csrc/`` that several packages use. The headers describe them."""

from libc.stdint cimport uint16_t, uint32_t, uint64_t, uint8_t


cdef extern from "base.h" nogil:
    const uint64_t ENTRY_BYTES_MAX
    const uint64_t MEMBERS_MAX
    const uint64_t MEMBER_PLACE_MAX
    const uint64_t MESSAGE_ENTRIES_MAX
    uint16_t load_le16(const void *at)
    uint32_t load_le32(const void *at)
    uint64_t load_le64(const void *at)
    void store_le16(void *at, uint16_t x)
    void store_le32(void *at, uint32_t x)
    void store_le64(void *at, uint64_t x)

cdef extern from "buffer.h" nogil:
    ctypedef struct buffer:
        uint32_t references
        uint32_t length
        uint8_t *bytes
    buffer *buffer_new(uint32_t length)
    buffer *buffer_from(const void *bytes, uint32_t length)
    buffer *buffer_retain(buffer *data)
    void buffer_release(buffer *data)
    uint32_t buffer_references(const buffer *data)

cdef extern from "entry.h" nogil:
    const uint32_t ENTRY_COMMAND
    const uint32_t ENTRY_NOOP
    const uint32_t ENTRY_CONFIGURATION
    const uint32_t ENTRY_KINDS
    ctypedef struct entry:
        uint64_t term
        buffer *data
        uint32_t offset
        uint32_t length
        uint32_t kind
    const uint8_t *entry_bytes(const entry *log_entry)
    entry entry_retained(const entry *log_entry)
    void entry_release(entry *log_entry)
    void entries_retain(const entry *entries, size_t count)
    void entries_release(const entry *entries, size_t count)
    ctypedef struct entry_slab:
        buffer *data
    void slab_close(entry_slab *slab)
    int slab_open(entry_slab *slab, buffer *data)
    bint slab_has_room(const entry_slab *slab, uint32_t length)
    void slab_fill(entry_slab *slab, entry *log_entry, uint64_t term, uint32_t kind, const void *bytes, uint32_t length)

cdef extern from "sink.h" nogil:
    ctypedef struct sink:
        uint8_t *bytes
        size_t length
        size_t capacity
    void sink_free(sink *out)
    uint8_t *sink_grow(sink *out, size_t more)
    int sink_put(sink *out, const void *bytes, size_t length)
    int sink_u8(sink *out, uint8_t x)
    int sink_u16(sink *out, uint16_t x)
    int sink_u32(sink *out, uint32_t x)
    int sink_u64(sink *out, uint64_t x)

cdef extern from "xxh3.h" nogil:
    uint64_t xxh3_64(const void *bytes, size_t length, uint64_t seed)
    uint64_t xxh3_64_of_number(uint64_t number, uint64_t seed)
