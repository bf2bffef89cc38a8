/* A row of a store table: key, value and revisions in one immutable, reference-counted allocation.
 *
 * An item counts its references like a buffer (buffer.h), from any thread, so readers and watches keep a row alive
 * without copying it. With BUFFER_FOREIGN, its memory is from a pool. The tables of tree.h consist of items. This file
 * does not know what the rows mean: a table that does not hold user keys may use the fields after `mod_revision` for its
 * own purposes. */
#ifndef QUORATE_ITEM_H
#define QUORATE_ITEM_H

#include "buffer.h"
#include "pool.h"

#include <stdlib.h>

#ifdef __cplusplus
extern "C" {
#endif

typedef struct item {
    uint32_t references;      /* buffer.references */
    uint32_t length;          /* buffer.length: size of everything below */
    uint64_t create_revision; /* revision of the entry that created the key */
    uint64_t mod_revision;    /* revision of the entry that wrote this row; tree.h needs it to free the row */
    uint64_t version;         /* number of writes since the key was created; 1 for the first */
    uint64_t session;         /* session that owns the key, or 0 */
    uint32_t value_length;
    uint16_t key_length;
    uint16_t client; /* number of the client that the row counts for, or 0 */
    uint8_t bytes[]; /* key, then value, then the time to live if there is one */
} item;

enum { ITEM_FIXED = 40 }; /* size of the fields between the head of the buffer and the key */

QUORATE_STATIC_ASSERT(sizeof(item) == sizeof(buffer) + ITEM_FIXED, "an item is a buffer");
QUORATE_STATIC_ASSERT(offsetof(item, length) == offsetof(buffer, length), "the heads agree");

/* Return the item's own bytes. Only the creator may write the value, and only before other threads can see the item. */
static inline const uint8_t *item_key(const item *row) { return row->bytes; }
static inline const uint8_t *item_value(const item *row) { return row->bytes + row->key_length; }
static inline uint8_t *item_value_to_fill(item *row) { return row->bytes + row->key_length; }
/* See buffer_retain and buffer_release. */
static inline item *item_retain(const item *row) { return (item *)buffer_retain((buffer *)(uintptr_t)row); }
static inline int item_is_pooled(const item *row) {
    return (__atomic_load_n(&row->references, __ATOMIC_RELAXED) & BUFFER_FOREIGN) != 0;
}
static inline void item_release(const item *row) {
    void *memory = (void *)(uintptr_t)row;
    if (!row || !buffer_drop((buffer *)memory, 1)) return;
    if (item_is_pooled(row)) pool_return(memory);
    else free(memory);
}

/* A time to live follows the value, so that it takes no room in the items that have none. It is u64 milliseconds. A
 * kept one, which later writes do not begin again, is followed by the u64 revision at which it began. */
enum { ITEM_TTL_BYTES = 8, ITEM_KEPT_TTL_BYTES = 16 };
static inline uint32_t item_ttl_bytes(const item *row) {
    return row->length - ((uint32_t)ITEM_FIXED + row->key_length + row->value_length);
}
static inline int item_has_ttl(const item *row) { return item_ttl_bytes(row) != 0; }
/* Return the time to live of an item that has one, and the revision at which it began. */
static inline uint64_t item_ttl_ms(const item *row) { return load_le64(item_value(row) + row->value_length); }
static inline uint64_t item_ttl_since(const item *row) {
    if (item_ttl_bytes(row) != ITEM_KEPT_TTL_BYTES) return row->mod_revision;
    return load_le64(item_value(row) + row->value_length + ITEM_TTL_BYTES);
}
/* Give a new item a time to live, which is a kept one unless `since` is 0. The item must have been allocated with room
 * for it in its value. */
static inline void item_set_ttl(item *row, uint64_t ttl_ms, uint64_t since) {
    row->value_length -= (uint32_t)(since ? ITEM_KEPT_TTL_BYTES : ITEM_TTL_BYTES);
    store_le64(item_value_to_fill(row) + row->value_length, ttl_ms);
    if (since) store_le64(item_value_to_fill(row) + row->value_length + ITEM_TTL_BYTES, since);
}

/* Return the approximate memory use of an item, for quotas. */
static inline uint64_t item_cost(const item *row) { return (uint64_t)row->length + sizeof(buffer) + 8; }

/* Return the size of an item in memory. */
static inline size_t item_bytes(const item *row) { return sizeof(buffer) + row->length; }

/* Initialize an item in `memory`, which has room for the struct, the key and the value. Returns the item with one
 * reference, its key filled in, its value undefined and its revisions 0; NULL if `memory` is NULL. If `key` is NULL,
 * the caller fills the key in later. The caller has checked both lengths against the limits. */
static inline item *item_begin(void *memory, const void *key, uint16_t key_length, uint32_t value_length) {
    item *row = (item *)memory;
    if (QUORATE_UNLIKELY(!row)) return NULL;
    row->references = 1;
    row->length = (uint32_t)ITEM_FIXED + key_length + value_length;
    row->create_revision = row->mod_revision = row->version = row->session = 0;
    row->value_length = value_length;
    row->key_length = key_length;
    row->client = 0;
    if (key) memcpy(row->bytes, key, key_length);
    return row;
}

/* Allocate an item and initialize it with item_begin. The caller owns the reference. NULL if out of memory. */
static inline item *item_new(const void *key, uint16_t key_length, uint32_t value_length) {
    return item_begin(malloc(sizeof(item) + key_length + value_length), key, key_length, value_length);
}

/* Numbers in keys are stored big-endian, so that keys sort in numeric order. */
static inline void store_be64(void *at, uint64_t x) {
    x = QUORATE_LE64(__builtin_bswap64(x));
    memcpy(at, &x, sizeof x);
}
static inline uint64_t load_be64(const void *at) { return __builtin_bswap64(load_le64(at)); }

#ifdef __cplusplus
}
#endif
#endif
