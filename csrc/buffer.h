/* Immutable, reference-counted bytes that the log, the disk, the sockets and the state machine share without copying.
 *
 * The creator fills `bytes` before any other thread can see the buffer. After that the content never changes. Each
 * holder owns one reference and releases it with buffer_release, from any thread; the last release frees the memory.
 *
 * entry.h and item.h build on this file, which depends on base.h only. */
#ifndef QUORATE_BUFFER_H
#define QUORATE_BUFFER_H

#include "base.h"

#ifdef __cplusplus
extern "C" {
#endif

typedef struct buffer {
    uint32_t references; /* atomic; changed by the functions below only */
    uint32_t length;     /* size of `bytes` */
    uint8_t bytes[];
} buffer;

/* The highest bit of `references` marks memory that does not come from malloc. */
#define BUFFER_FOREIGN 0x80000000u

/* Return a buffer with undefined content and one reference, which the caller owns. NULL if out of memory. */
buffer *buffer_new(uint32_t length);

/* Return a buffer with a copy of `bytes` and one reference, which the caller owns. NULL if out of memory. */
buffer *buffer_from(const void *bytes, uint32_t length);

/* Free the memory. Call it only after buffer_drop has returned true. */
void buffer_free(buffer *data);

/* Add a reference, which the caller has to release. Accepts and returns NULL. */
static inline buffer *buffer_retain(buffer *data) {
    if (data) __atomic_fetch_add(&data->references, 1u, __ATOMIC_RELAXED);
    return data;
}

/* Give up `count` references, and return whether they were the last ones. The caller then frees the memory. */
static inline int buffer_drop(buffer *data, uint32_t count) {
    /* The release order publishes this holder's reads to the thread that frees; the acquire order lets the last holder
     * see them. */
    return (__atomic_fetch_sub(&data->references, count, __ATOMIC_ACQ_REL) & ~BUFFER_FOREIGN) == count;
}

/* Give up one reference. The caller must not use the buffer afterwards. Does nothing for NULL. */
static inline void buffer_release(buffer *data) {
    if (data && buffer_drop(data, 1)) buffer_free(data);
}

/* Return the number of references. Another thread may change it at any time. */
static inline uint32_t buffer_references(const buffer *data) {
    return __atomic_load_n(&data->references, __ATOMIC_ACQUIRE) & ~BUFFER_FOREIGN;
}

#ifdef __cplusplus
}
#endif
#endif
