/* An entry of the Raft log: its term, its kind, and the slice of a shared buffer that holds its payload.
 *
 * An entry takes 24 bytes, because a log holds millions of them. The index is not stored: it follows from the position
 * in the log. Several entries may share one buffer (a batch, or a received frame); each of them owns one reference.
 *
 * The Raft core, the write-ahead log and the store use this struct. It depends on buffer.h only. */
#ifndef QUORATE_ENTRY_H
#define QUORATE_ENTRY_H

#include "buffer.h"

#ifdef __cplusplus
extern "C" {
#endif

enum entry_kind {
    ENTRY_COMMAND = 0,       /* a command for the state machine */
    ENTRY_NOOP = 1,          /* the first entry of a leader's term (Raft §5.4.2, §8) */
    ENTRY_CONFIGURATION = 2, /* a cluster configuration (Raft §6) */
    ENTRY_KINDS = 3
};

typedef struct entry {
    uint64_t term;
    buffer *data; /* one reference; NULL if length is 0 */
    uint32_t offset;
    uint32_t length : 28; /* at most ENTRY_BYTES_MAX */
    uint32_t kind : 4;
} entry;

QUORATE_STATIC_ASSERT(sizeof(void *) != 8 || sizeof(entry) == 24, "an entry is three words");
QUORATE_STATIC_ASSERT(ENTRY_BYTES_MAX < (1 << 28), "a length fits its bits");

/* Return the payload, which the entry keeps owning, or NULL if it is empty. */
static inline const uint8_t *entry_bytes(const entry *log_entry) {
    return log_entry->data ? log_entry->data->bytes + log_entry->offset : NULL;
}
/* Return a copy of the entry with its own reference to the payload; end it with entry_release. */
static inline entry entry_retained(const entry *log_entry) {
    buffer_retain(log_entry->data);
    return *log_entry;
}
/* Release the payload. The entry then has no payload, and may be released again without effect. */
static inline void entry_release(entry *log_entry) {
    buffer_release(log_entry->data);
    log_entry->data = NULL;
}

/* Return how many entries from the first on share its buffer. */
static inline uint32_t entries_sharing(const entry *entries, size_t count) {
    uint32_t run = 1;
    while (run < count && entries[run].data == entries[0].data) run++;
    return run;
}
/* Retain or release the payloads of many entries. Neighbors that share a buffer cost a single atomic operation. Unlike
 * entry_release, entries_release leaves the entries as they are, so they must not be used again. */
static inline void entries_retain(const entry *entries, size_t count) {
    for (uint32_t run; count; entries += run, count -= run) {
        run = entries_sharing(entries, count);
        if (entries->data) __atomic_fetch_add(&entries->data->references, run, __ATOMIC_RELAXED);
    }
}
static inline void entries_release(const entry *entries, size_t count) {
    for (uint32_t run; count; entries += run, count -= run) {
        run = entries_sharing(entries, count);
        if (entries->data && buffer_drop(entries->data, run)) buffer_free(entries->data);
    }
}

/* A buffer that one thread fills with the payloads of successive entries, which saves an allocation for each. It starts
 * as zeros, and ends with slab_close. The slab owns one reference for each byte of its buffer, and passes one on with
 * each payload. So a copy needs no atomic operation either. */
typedef struct entry_slab {
    buffer *data;
    uint32_t used;       /* bytes */
    uint32_t references; /* that the slab still owns */
} entry_slab;

static inline void slab_close(entry_slab *slab) {
    if (slab->data && buffer_drop(slab->data, slab->references)) buffer_free(slab->data);
    slab->data = NULL;
}
/* Continue in a new buffer, and take over its only reference. Returns 0, or -1 if `data` is NULL. */
static inline int slab_open(entry_slab *slab, buffer *data) {
    if (!data) return -1;
    slab_close(slab);
    data->references += data->length;
    slab->data = data;
    slab->used = 0;
    slab->references = data->length + 1;
    return 0;
}
static inline int slab_has_room(const entry_slab *slab, uint32_t length) {
    return slab->data && slab->data->length - slab->used >= length;
}
/* Fill in an entry, with a copy of a payload that is not empty, and for which the slab has room. */
static inline void slab_fill(entry_slab *slab, entry *log_entry, uint64_t term, uint32_t kind, const void *bytes,
                             uint32_t length) {
    const entry filled = {term, slab->data, slab->used, length & 0x0FFFFFFF, kind & 0x0F};
    *log_entry = filled;
    memcpy(slab->data->bytes + slab->used, bytes, length);
    slab->used += length;
    slab->references--;
}

#ifdef __cplusplus
}
#endif
#endif
