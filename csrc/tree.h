/* Ordered copy-on-write tables: a forest of B+trees that one thread changes while any number of threads read.
 *
 * The store keeps all its replicated data in one forest. The only writer, the apply thread, changes its working trees
 * and publishes all of them at once as an immutable *version*. A reader pins the published version, reads it, retains
 * the items that it needs, and unpins; the writer never waits for readers. A *hold* keeps one version for a long time,
 * for a snapshot. forest.c is the writer's half and tree.c the readers' half. Both depend on item.h, and must not learn
 * what the rows mean.
 *
 * Reclamation. Time is the revision. Each node and item has a birth, the revision that created it. When it leaves
 * the working tree, it is retired with the current one. The version published at V contains exactly the objects with
 * birth <= V < retired.
 *
 *    - An object that was born after the last publication was never visible: it is changed in place and freed at once.
 *    - A pin announces the last published index P that its reader saw before it loaded the version. Objects that were
 *      retired at or before the smallest P are invisible to all readers.
 *    - A hold names its version exactly. Objects that are older or younger than that version are freed while the hold
 *      lasts. Objects that it contains wait in the hold's own list, and are freed in small portions after it is dropped.
 *
 * Search. For each of its keys, a node stores the eight bytes behind the prefix that all its keys share, so that a
 * search reads a key itself only to confirm a match. */
#ifndef QUORATE_TREE_H
#define QUORATE_TREE_H

#include "item.h"

#ifdef __cplusplus
extern "C" {
#endif

enum {
    TREE_FANOUT = 62,     /* a leaf is just below 1 KiB */
    TREE_HEIGHT_MAX = 16, /* 2^16 leaves at the lowest possible fill; a million keys have height 4 in practice */
    TREE_TABLES = 11,
    TREE_HOLDS = 8,
    TREE_PINS = 64,
    TREE_KEY_MAX = 8192 /* longest key of any table */
};

typedef struct tree_separator {
    uint64_t birth;
    uint32_t length;
    uint8_t bytes[];
} tree_separator;

typedef struct tree_node {
    uint64_t birth;
    uint16_t count; /* of the items of a leaf, or of the children of an inner node */
    uint16_t skip;  /* length of the prefix that all keys of this node share */
    uint16_t level; /* 0 for a leaf */
    uint16_t spare;
    uint64_t heads[TREE_FANOUT]; /* big-endian bytes [skip, skip + 8) of each key; of an inner node from [1] on */
    union tree_slot {
        item *item;
        struct tree_node *child;
    } slots[TREE_FANOUT];
} tree_node;

/* An inner node. Child i holds the keys >= keys[i]; keys[0] is not used. */
typedef struct tree_inner {
    tree_node node;
    tree_separator *keys[TREE_FANOUT];
} tree_inner;

/* All tables at one revision. Immutable once published. */
typedef struct tree_version {
    uint64_t revision;
    uint64_t bytes; /* sum of item_cost over all items */
    uint64_t counts[TREE_TABLES];
    tree_node *roots[TREE_TABLES]; /* NULL if empty */
} tree_version;

typedef struct forest forest;
typedef struct forest_hold forest_hold;

/* The path to a key, or to the position where it would be inserted, in the writer's working tree. Valid until the next
 * change of that table. */
typedef struct tree_place {
    uint32_t table;
    int32_t height; /* number of nodes on the path; 0 in an empty tree */
    item *found;    /* the item with the key, owned by the tree; NULL if there is none */
    const uint8_t *key;
    uint32_t key_length;
    uint16_t at[TREE_HEIGHT_MAX];
    tree_node *nodes[TREE_HEIGHT_MAX];
} tree_place;

typedef struct tree_cursor {
    int32_t height; /* 0 at the end */
    uint16_t at[TREE_HEIGHT_MAX];
    const tree_node *nodes[TREE_HEIGHT_MAX];
} tree_cursor;

typedef struct forest_figures {
    uint64_t nodes;   /* live and retired nodes */
    uint64_t retired; /* objects that wait until no reader and no hold can see them */
    uint64_t node_bytes;
} forest_figures;

/* ---- The writer. Call these functions from one thread only. ------------------------------------------------------ */

/* Create an empty forest. NULL if out of memory. */
forest *forest_new(void);
/* Free the forest with all its items. There must be no pins and no holds. */
void forest_free(forest *trees);

/* Look up a key in the working tree, and write the path to it to `out`. Changes nothing. `key` must stay valid as long
 * as the path is used. */
void forest_seek(const forest *trees, uint32_t table, const void *key, uint32_t length, tree_place *out);
/* Do what forest_seek does for the key of `row`, given a path of an earlier call for the same table. It needs no search
 * if the row has moved to the place of that path, as the successor of a removed row usually has. */
void forest_seek_next(const forest *trees, const item *row, tree_place *path);
/* Prefetch what a later forest_seek of this key will read. For batches: calling these functions for many keys lets
 * their cache misses overlap. Call forest_near_leaf for every key first, then forest_near_item with the leaf that it
 * returned. Nothing may be changed between the two. */
const tree_node *forest_near_leaf(const forest *trees, uint32_t table, const void *key, uint32_t length);
void forest_near_item(const tree_node *leaf, const void *key, uint32_t length);
/* Return the item with this key, which the forest keeps owning, or NULL. */
item *forest_get(const forest *trees, uint32_t table, const void *key, uint32_t length);

/* Allocate an item as item_new does, from the pool of this forest unless it is large. It may outlive the forest. */
item *forest_item(forest *trees, const void *key, uint16_t key_length, uint32_t value_length);
/* Do what item_release does, but faster for an item of this forest. */
void forest_release(forest *trees, const item *row);
/* Insert an item at the path that forest_seek found for its key, or replace the item there. Takes over one reference.
 * The item's mod_revision must be the index that is being applied. Returns 0, or -1 if out of memory; after -1 the
 * forest must not be used except for forest_free. */
int forest_set(forest *trees, tree_place *path, item *row);
/* Remove the item at the path. Returns as forest_set does; also -1 if the path has no item. */
int forest_remove(forest *trees, tree_place *path);
/* Publish the working trees as the version of `index`, which must be above the last one, and free objects that no
 * reader can see any more. Returns as forest_set does. */
int forest_publish(forest *trees, uint64_t index);
/* Replace all tables by those of `from` and publish them at `index`. `from` was filled by restoring a snapshot and
 * never had readers; it is empty afterwards, and the caller still has to free it. Returns as forest_set does. */
int forest_adopt(forest *trees, forest *from, uint64_t index);
/* Free about `budget` retired objects. Returns how many still wait, where a whole tree counts as one. For idle times. */
uint64_t forest_reclaim(forest *trees, uint32_t budget);
/* Set the index of the log entry that is being applied, which new and retired objects carry. */
void forest_write_at(forest *trees, uint64_t index);
/* Return the root of a working tree, for a cursor; NULL if the table is empty. */
const tree_node *forest_root(const forest *trees, uint32_t table);
/* Return the number of items of one table, and the memory use of all items in the working trees. */
uint64_t forest_count(const forest *trees, uint32_t table);
uint64_t forest_bytes(const forest *trees);
forest_figures forest_measure(const forest *trees);

/* Return the pool from which the forest takes its memory, so that the writer can give some of it back. */
pool *forest_pool(forest *trees);
/* Move the rows and leaves of a table out of draining slabs, about `budget` bytes in each call. All changes must be
 * published. Readers get a version with the same content and revision. forest_begin_moving starts at the first key.
 * Returns 1 if there is more to move, 0 at the end, and -1 as forest_set does. */
void forest_begin_moving(forest *trees);
int forest_move_rows(forest *trees, uint32_t table, uint64_t budget);
/* Return a copy of an item that is in a draining slab and has a single reference. Otherwise return NULL. */
item *forest_moved_copy(forest *trees, const item *row);

/* Hold the published version. Returns NULL if there are TREE_HOLDS holds already, or if out of memory. */
forest_hold *forest_keep(forest *trees);
/* Return how many more versions can be kept now. For the writer. */
uint32_t forest_free_holds(const forest *trees);
/* Return how much memory is in use only because the version of this revision is held. For the writer. */
uint64_t forest_held_bytes(const forest *trees, uint64_t revision);
/* Return the version of a hold. */
const tree_version *forest_held(const forest_hold *hold);
/* Drop a hold, from any thread. The version must not be used afterwards. */
void forest_drop(forest_hold *hold);

/* ---- A forked child ---------------------------------------------------------------------------------------------- */

/* Give up this process's copy of the items and nodes, whatever the writer was doing at the fork. Afterwards nothing may
 * read the forest or its items, or free the forest. Releasing an item is still safe. Call it once. */
void forest_discard(const forest *trees);

/* ---- Readers. Any thread may call these functions. --------------------------------------------------------------- */

/* Pin the published version. It stays valid until forest_unpin is called with the same ticket. Waits only while
 * TREE_PINS other readers have a pin. Unpin soon, because the writer frees nothing that it retires in the meantime. */
const tree_version *forest_pin(forest *trees, uint32_t *ticket);
/* Release a pin. The version and its items must not be used afterwards, except for items that were retained. */
void forest_unpin(forest *trees, uint32_t ticket);

/* Return the item with this key, or NULL. The version keeps owning it: call item_retain to use it after the unpin. */
const item *tree_get(const tree_node *root, const void *key, uint32_t length);
/* Move the cursor to the first item whose key is >= `key`. An empty key means the first item. */
void tree_seek(tree_cursor *cursor, const tree_node *root, const void *key, uint32_t length);
/* Move the cursor to the next item. */
void tree_next(tree_cursor *cursor);
/* Return the item at the cursor, which the version keeps owning, or NULL at the end. */
static inline const item *tree_at(const tree_cursor *cursor) {
    return cursor->height ? cursor->nodes[cursor->height - 1]->slots[cursor->at[cursor->height - 1]].item : NULL;
}
/* Return the number of items with start <= key < end; an `end` of NULL means up to the last key. Counts whole leaves
 * without reading their items. */
uint64_t tree_count(const tree_node *root, const void *start, uint32_t start_length, const void *end,
                    uint32_t end_length);
/* Compare two keys bytewise. Returns a number below, equal to or above 0. */
int tree_compare(const void *a, uint32_t a_length, const void *b, uint32_t b_length);

#ifdef __cplusplus
}
#endif
#endif
