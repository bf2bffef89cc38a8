/* The writer's half of tree.h: changes to the working trees, publication, pins, holds, reclamation. */
#include "system.h"

#include "tree.h"

uint64_t tree_head(const uint8_t *key, uint32_t length, uint32_t skip);
uint32_t tree_leaf_find(const tree_node *node, const uint8_t *key, uint32_t length, int *found);
uint32_t tree_child_find(const tree_node *node, const uint8_t *key, uint32_t length);

/* An object that has left the working tree. The two lowest bits of the pointer hold its kind (RETIRED_NODE and so on). */
typedef struct retired {
    uintptr_t tagged;
    uint64_t birth;
    uint64_t at;
} retired;

/* A queue made of blocks. A single growing array would be copied at once, which takes milliseconds for a million
 * entries. */
enum { BLOCK_ENTRIES = 1020 };

typedef struct retired_block {
    struct retired_block *next;
    uint32_t first, end; /* the remaining entries are [first, end) */
    retired entries[BLOCK_ENTRIES];
} retired_block;

typedef struct retired_queue {
    retired_block *head, *tail; /* NULL before the first push */
    uint64_t count;
} retired_queue;

struct forest_hold {
    forest *owner;
    tree_version *version; /* owned; NULL if this slot is free */
    uint32_t dropped;      /* set by any thread, read by the writer */
    retired_queue waiting; /* retired objects that this hold still contains; the writer's */
    uint64_t waiting_bytes;
};

/* One cache line each, so that readers on different cores do not disturb each other. */
typedef struct pin_slot {
    uint64_t announced; /* 0 if free, else 1 + the revision that was published before the reader loaded the version */
    uint64_t apart[7];
} pin_slot;

enum { RECLAIM_BUDGET = 2048, NODE_SIZE = sizeof(tree_node), INNER_SIZE = sizeof(tree_inner) };

/* Items that are too large for the pool come from malloc, which may keep their memory. So their pages are discarded
 * before they are freed, unless new items are likely to need them: up to this surplus. */
enum { LARGE_SURPLUS_MAX = 8 << 20 };

struct forest {
    tree_version *published; /* atomic: stored by the writer, loaded by readers */
    uint64_t published_at;   /* atomic: its revision */
    pin_slot pins[TREE_PINS];
    /* Only the writer uses the fields below. */
    tree_version working;
    uint64_t writing; /* revision that is being applied */
    uint64_t live_nodes, live_bytes;
    uint64_t newly_retired; /* objects retired since the last publication; at least as many must be freed to keep up */
    retired_queue queue;
    tree_node *doomed; /* nodes of whole trees that are invisible to all readers; linked through `birth` */
    forest_hold holds[TREE_HOLDS];
    pool *blocks;
    uint64_t large_surplus;
    int has_large; /* whether an item has ever come from malloc */
    uint64_t restored_at; /* items up to this revision were allocated by another thread, so malloc would not reuse them */
    uint32_t next_length; /* of next_key, at which forest_move_rows continues */
    uint8_t next_key[TREE_KEY_MAX];
};

QUORATE_STATIC_ASSERT(sizeof(retired_block) <= POOL_BLOCK_MAX, "the pool has such blocks");

/* ---- Retired objects --------------------------------------------------------------------------------------------- */

static int queue_push(forest *trees, retired_queue *queue, retired one) {
    retired_block *tail = queue->tail;
    if (!tail || tail->end == BLOCK_ENTRIES) {
        retired_block *block = (retired_block *)pool_take(trees->blocks, sizeof *block);
        if (!block) return -1;
        block->next = NULL;
        block->first = block->end = 0;
        if (tail) tail->next = block;
        else queue->head = block;
        queue->tail = tail = block;
    }
    tail->entries[tail->end++] = one;
    queue->count++;
    return 0;
}

static retired queue_pop(forest *trees, retired_queue *queue) {
    retired_block *head = queue->head;
    retired one = head->entries[head->first++];
    queue->count--;
    if (head->first == head->end) { /* the only block is reused from its start */
        if (head == queue->tail) {
            head->first = head->end = 0;
        } else {
            queue->head = head->next;
            pool_free(trees->blocks, head);
        }
    }
    return one;
}

static void queue_free(forest *trees, retired_queue *queue) {
    while (queue->head) {
        retired_block *next = queue->head->next;
        pool_free(trees->blocks, queue->head);
        queue->head = next;
    }
    queue->tail = NULL;
}

static tree_node *node_new(forest *trees, uint32_t level) {
    size_t size = level ? (size_t)INNER_SIZE : (size_t)NODE_SIZE;
    tree_node *node = (tree_node *)pool_take(trees->blocks, size);
    if (!node) return NULL;
    trees->live_nodes++;
    trees->live_bytes += size;
    node->birth = trees->writing;
    node->count = node->skip = node->spare = 0;
    node->level = (uint16_t)level;
    return node;
}

static void node_free(forest *trees, tree_node *node) {
    trees->live_nodes--;
    trees->live_bytes -= node->level ? (uint64_t)INNER_SIZE : (uint64_t)NODE_SIZE;
    pool_free(trees->blocks, node);
}

item *forest_item(forest *trees, const void *key, uint16_t key_length, uint32_t value_length) {
    size_t size = sizeof(item) + key_length + value_length;
    if (size > POOL_BLOCK_MAX) {
        trees->has_large = 1;
        trees->large_surplus -= size < trees->large_surplus ? size : trees->large_surplus;
        return item_new(key, key_length, value_length);
    }
    item *row = item_begin(pool_take(trees->blocks, size), key, key_length, value_length);
    if (row) row->references |= BUFFER_FOREIGN;
    return row;
}

void forest_release(forest *trees, const item *row) {
    void *memory = (void *)(uintptr_t)row;
    if (!buffer_drop((buffer *)memory, 1)) return;
    if (item_is_pooled(row)) {
        pool_free(trees->blocks, memory);
        return;
    }
    if (row->mod_revision <= trees->restored_at || trees->large_surplus > LARGE_SURPLUS_MAX)
        system_discard(memory, item_bytes(row));
    else trees->large_surplus += item_bytes(row);
    free(memory);
}

enum { RETIRED_NODE = 0, RETIRED_ITEM = 1, RETIRED_PLAIN = 2, RETIRED_TREE = 3, RETIRED_KIND_MASK = 3 };

/* Free a tree later, node by node, in portions (see reclaim): a million items at once take a tenth of a second. */
static void doom(forest *trees, tree_node *node) {
    node->birth = (uintptr_t)trees->doomed;
    trees->doomed = node;
}

static void free_retired(forest *trees, uintptr_t tagged) {
    void *object = (void *)(tagged & ~(uintptr_t)RETIRED_KIND_MASK);
    switch (tagged & RETIRED_KIND_MASK) {
    case RETIRED_NODE: node_free(trees, (tree_node *)object); break;
    case RETIRED_ITEM: forest_release(trees, (item *)object); break;
    case RETIRED_TREE: doom(trees, (tree_node *)object); break;
    default: pool_free(trees->blocks, object);
    }
}

static int retire(forest *trees, void *object, uintptr_t kind, uint64_t birth) {
    retired one = {(uintptr_t)object | kind, birth, trees->writing};
    if (birth > trees->published_at) { /* it was never visible */
        free_retired(trees, one.tagged);
        return 0;
    }
    trees->newly_retired++;
    return queue_push(trees, &trees->queue, one);
}

/* Free an object that no pinned reader can see, or hand it to a hold that still contains it. */
static int settle_retired(forest *trees, retired one) {
    for (uint32_t i = 0; i < TREE_HOLDS; i++) {
        forest_hold *hold = &trees->holds[i];
        if (!hold->version || __atomic_load_n(&hold->dropped, __ATOMIC_ACQUIRE)) continue;
        if (one.birth > hold->version->revision || hold->version->revision >= one.at) continue;
        const void *object = (const void *)(one.tagged & ~(uintptr_t)RETIRED_KIND_MASK);
        int is_item = (one.tagged & RETIRED_KIND_MASK) == RETIRED_ITEM;
        hold->waiting_bytes += sizeof one + (is_item ? item_bytes((const item *)object) : pool_block_bytes(object));
        return queue_push(trees, &hold->waiting, one);
    }
    free_retired(trees, one.tagged);
    return 0;
}

/* Free the first doomed node and add its children to the list. Returns the number of items that were released. */
static uint32_t free_doomed(forest *trees) {
    tree_node *node = trees->doomed;
    uint32_t items = 0;
    trees->doomed = (tree_node *)(uintptr_t)node->birth;
    for (uint32_t i = 0; i < node->count; i++) {
        if (!node->level) {
            forest_release(trees, node->slots[i].item);
            items++;
            continue;
        }
        doom(trees, node->slots[i].child);
        if (i) pool_free(trees->blocks, ((tree_inner *)(void *)node)->keys[i]);
    }
    node_free(trees, node);
    return items;
}

static int reclaim(forest *trees, uint64_t budget) {
    /* What forest_move_rows has replaced is retired at the next index, and need not wait for an entry with that index. */
    uint64_t least = trees->published_at + (trees->writing <= trees->published_at);
    pool_collect(trees->blocks, budget);
    for (uint32_t i = 0; i < TREE_PINS; i++) {
        uint64_t seen = __atomic_load_n(&trees->pins[i].announced, __ATOMIC_SEQ_CST);
        if (seen && seen - 1 < least) least = seen - 1;
    }
    while (budget && trees->doomed) {
        uint64_t freed = free_doomed(trees) + 1u;
        budget = budget > freed ? budget - freed : 0;
    }
    while (budget && trees->queue.count && trees->queue.head->entries[trees->queue.head->first].at <= least) {
        if (settle_retired(trees, queue_pop(trees, &trees->queue)) < 0) return -1;
        budget--;
    }
    for (uint32_t i = 0; i < TREE_HOLDS; i++) {
        forest_hold *hold = &trees->holds[i];
        if (!hold->version || !__atomic_load_n(&hold->dropped, __ATOMIC_ACQUIRE)) continue;
        while (budget && hold->waiting.count) {
            if (settle_retired(trees, queue_pop(trees, &hold->waiting)) < 0) return -1;
            budget--;
        }
        if (!hold->waiting.count) {
            queue_free(trees, &hold->waiting);
            free(hold->version); /* owned by the hold, see forest_keep */
            memset(hold, 0, sizeof *hold);
        }
    }
    return 0;
}

uint64_t forest_reclaim(forest *trees, uint32_t budget) {
    uint64_t waiting;
    reclaim(trees, budget);
    waiting = trees->queue.count + (trees->doomed ? 1u : 0u) + (uint64_t)pool_collect(trees->blocks, budget);
    for (uint32_t i = 0; i < TREE_HOLDS; i++) waiting += trees->holds[i].waiting.count;
    return waiting;
}

/* ---- Creation and destruction ------------------------------------------------------------------------------------ */

forest *forest_new(void) {
    forest *trees = (forest *)calloc(1, sizeof *trees);
    if (!trees) return NULL;
    trees->blocks = pool_new();
    trees->published = trees->blocks ? (tree_version *)pool_take(trees->blocks, sizeof *trees->published) : NULL;
    if (!trees->published) {
        pool_close(trees->blocks);
        free(trees);
        return NULL;
    }
    memset(trees->published, 0, sizeof *trees->published);
    trees->writing = 1;
    return trees;
}

void forest_free(forest *trees) {
    if (!trees) return;
    for (uint32_t i = 0; i < TREE_HOLDS; i++) {
        while (trees->holds[i].waiting.count) free_retired(trees, queue_pop(trees, &trees->holds[i].waiting).tagged);
        queue_free(trees, &trees->holds[i].waiting);
        free(trees->holds[i].version);
    }
    while (trees->queue.count) free_retired(trees, queue_pop(trees, &trees->queue).tagged);
    queue_free(trees, &trees->queue);
    for (uint32_t i = 0; i < TREE_TABLES; i++)
        if (trees->working.roots[i]) doom(trees, trees->working.roots[i]);
    while (trees->doomed) free_doomed(trees);
    if (trees->published) pool_free(trees->blocks, trees->published);
    pool_close(trees->blocks);
    free(trees);
}

/* ---- Search ------------------------------------------------------------------------------------------------------ */

void forest_seek(const forest *trees, uint32_t table, const void *key, uint32_t length, tree_place *out) {
    tree_node *node = trees->working.roots[table];
    int32_t depth = 0;
    int found;
    out->table = table;
    out->key = (const uint8_t *)key;
    out->key_length = length;
    out->found = NULL;
    out->height = 0;
    if (!node) return;
    while (node->level) {
        uint32_t child = tree_child_find(node, out->key, length);
        out->nodes[depth] = node;
        out->at[depth++] = (uint16_t)child;
        node = node->slots[child].child;
    }
    out->nodes[depth] = node;
    out->at[depth] = (uint16_t)tree_leaf_find(node, out->key, length, &found);
    out->height = depth + 1;
    if (found) out->found = node->slots[out->at[depth]].item;
}

void forest_seek_next(const forest *trees, const item *row, tree_place *path) {
    /* The removal may have replaced any node of the path, so only its positions are used. */
    tree_node *node = trees->working.roots[path->table];
    for (int32_t depth = 0; node && depth < path->height && path->at[depth] < node->count; depth++) {
        path->nodes[depth] = node;
        if (node->level) {
            node = node->slots[path->at[depth]].child;
        } else if (node->slots[path->at[depth]].item == row) {
            path->height = depth + 1;
            path->found = node->slots[path->at[depth]].item;
            path->key = item_key(row);
            path->key_length = row->key_length;
            return;
        } else {
            break;
        }
    }
    forest_seek(trees, path->table, item_key(row), row->key_length, path);
}

const tree_node *forest_near_leaf(const forest *trees, uint32_t table, const void *key, uint32_t length) {
    const tree_node *node = trees->working.roots[table];
    if (!node || !node->level) return node;
    while (node->level > 1) node = node->slots[tree_child_find(node, (const uint8_t *)key, length)].child;
    node = node->slots[tree_child_find(node, (const uint8_t *)key, length)].child;
    for (uint32_t line = 0; line < sizeof *node / 64; line++) __builtin_prefetch((const uint8_t *)node + 64 * line);
    return node;
}

void forest_near_item(const tree_node *leaf, const void *key, uint32_t length) {
    if (!leaf || length < leaf->skip) return;
    uint64_t head = tree_head((const uint8_t *)key, length, leaf->skip);
    uint32_t low = 0, count = leaf->count;
    while (count) {
        uint32_t half = count >> 1;
        int less = leaf->heads[low + half] < head;
        low = less ? low + half + 1 : low;
        count = less ? count - half - 1 : half;
    }
    if (low < leaf->count) {
        __builtin_prefetch(leaf->slots[low].item, 1);
        __builtin_prefetch((const uint8_t *)leaf->slots[low].item + 64);
    }
}

item *forest_get(const forest *trees, uint32_t table, const void *key, uint32_t length) {
    return (item *)(uintptr_t)tree_get(trees->working.roots[table], key, length);
}

/* ---- Changes ----------------------------------------------------------------------------------------------------- */

static inline const uint8_t *node_key(const tree_node *node, uint32_t at, uint32_t *length) {
    if (node->level) {
        const tree_separator *key = ((const tree_inner *)(const void *)node)->keys[at];
        *length = key->length;
        return key->bytes;
    }
    *length = node->slots[at].item->key_length;
    return item_key(node->slots[at].item);
}

static uint32_t shared_prefix(const uint8_t *a, uint32_t a_length, const uint8_t *b, uint32_t b_length) {
    uint32_t shorter = a_length < b_length ? a_length : b_length, i = 0;
    while (i < shorter && a[i] == b[i]) i++;
    return i;
}

/* Recompute the shared prefix and the heads of a node whose first or last key has changed. */
static void node_refresh(tree_node *node) {
    uint32_t first = node->level ? 1u : 0u, a_length, b_length, skip;
    if (node->count <= first) {
        node->skip = 0;
        return;
    }
    const uint8_t *a = node_key(node, first, &a_length), *b = node_key(node, node->count - 1u, &b_length);
    skip = shared_prefix(a, a_length, b, b_length);
    if (skip == node->skip) return;
    node->skip = (uint16_t)skip;
    for (uint32_t i = first; i < node->count; i++) {
        a = node_key(node, i, &a_length);
        node->heads[i] = tree_head(a, a_length, skip);
    }
}

/* Insert an entry at position `at`. The node is the writer's own and not full. */
static void node_insert(tree_node *node, uint32_t at, const uint8_t *key, uint32_t length, void *slot,
                        tree_separator *separator) {
    uint32_t first = node->level ? 1u : 0u, behind = node->count - at, other_length;
    memmove(node->heads + at + 1, node->heads + at, behind * sizeof *node->heads);
    memmove(node->slots + at + 1, node->slots + at, behind * sizeof *node->slots);
    if (node->level) {
        tree_inner *inner = (tree_inner *)(void *)node;
        memmove(inner->keys + at + 1, inner->keys + at, behind * sizeof *inner->keys);
        inner->keys[at] = separator;
        node->slots[at].child = (tree_node *)slot;
    } else {
        node->slots[at].item = (item *)slot;
    }
    node->count++;
    if (node->count == first + 1u) {
        node->skip = (uint16_t)length;
        node->heads[at] = 0;
        return;
    }
    /* Comparing with one neighbor is enough: if the neighbor shares the prefix, all keys do. */
    uint32_t neighbour = at > first ? at - 1 : at + 1;
    const uint8_t *other = node_key(node, neighbour, &other_length);
    uint32_t shared = shared_prefix(key, length, other, other_length);
    if (shared >= node->skip) {
        node->heads[at] = tree_head(key, length, node->skip);
        return;
    }
    node->skip = (uint16_t)shared;
    for (uint32_t i = first; i < node->count; i++) {
        key = node_key(node, i, &length);
        node->heads[i] = tree_head(key, length, shared);
    }
}

/* Return the node at `depth` of the path as one that the writer may change: the node itself if no reader can see it,
 * else a copy that takes its place. The writer owns the parent already. NULL if out of memory. */
static tree_node *node_own(forest *trees, tree_place *path, int32_t depth) {
    tree_node *node = path->nodes[depth], *copy;
    if (node->birth > trees->published_at) return node;
    copy = node_new(trees, node->level);
    if (!copy) return NULL;
    copy->count = node->count;
    copy->skip = node->skip;
    memcpy(copy->heads, node->heads, node->count * sizeof *node->heads);
    memcpy(copy->slots, node->slots, node->count * sizeof *node->slots);
    if (node->level)
        memcpy(((tree_inner *)(void *)copy)->keys, ((tree_inner *)(void *)node)->keys,
               node->count * sizeof(tree_separator *));
    if (depth == 0) trees->working.roots[path->table] = copy;
    else path->nodes[depth - 1]->slots[path->at[depth - 1]].child = copy;
    path->nodes[depth] = copy;
    if (retire(trees, node, RETIRED_NODE, node->birth) < 0) return NULL;
    return copy;
}

static int own_path(forest *trees, tree_place *path) {
    for (int32_t depth = 0; depth < path->height; depth++)
        if (!node_own(trees, path, depth)) return -1;
    return 0;
}

/* Return the shortest separator that is above all keys of `left` and not above those of `right`. NULL if out of memory. */
static tree_separator *separator_between(forest *trees, const tree_node *left, const tree_node *right) {
    uint32_t a_length, b_length, length;
    const uint8_t *a = node_key(left, left->count - 1u, &a_length), *b = node_key(right, 0, &b_length);
    length = shared_prefix(a, a_length, b, b_length) + 1;
    tree_separator *separator = (tree_separator *)pool_take(trees->blocks, sizeof *separator + length);
    if (!separator) return NULL;
    separator->birth = trees->writing;
    separator->length = length;
    memcpy(separator->bytes, b, length);
    return separator;
}

/* Move the entries from `from` on to a new right sibling, and return it. NULL if out of memory. */
static tree_node *split_off(forest *trees, tree_node *left, uint32_t from) {
    tree_node *right = node_new(trees, left->level);
    if (!right) return NULL;
    uint32_t count = left->count - from;
    right->count = (uint16_t)count;
    right->skip = left->skip;
    memcpy(right->heads, left->heads + from, count * sizeof *left->heads);
    memcpy(right->slots, left->slots + from, count * sizeof *left->slots);
    if (left->level)
        memcpy(((tree_inner *)(void *)right)->keys, ((tree_inner *)(void *)left)->keys + from,
               count * sizeof(tree_separator *));
    left->count = (uint16_t)from;
    return right;
}

/* Insert `right` behind the node at `depth` into its parent, and split upwards as needed. Takes over the separator. */
static int hang(forest *trees, tree_place *path, int32_t depth, tree_node *right, tree_separator *separator) {
    while (1) {
        if (depth == 0) {
            tree_node *left = path->nodes[0], *root = node_new(trees, left->level + 1u);
            if (!root || root->level >= TREE_HEIGHT_MAX) return -1;
            root->slots[0].child = left;
            root->heads[0] = 0;
            ((tree_inner *)(void *)root)->keys[0] = NULL;
            root->count = 1;
            node_insert(root, 1, separator->bytes, separator->length, right, separator);
            trees->working.roots[path->table] = root;
            return 0;
        }
        tree_node *parent = path->nodes[--depth];
        uint32_t place = path->at[depth] + 1u;
        if (parent->count < TREE_FANOUT) {
            node_insert(parent, place, separator->bytes, separator->length, right, separator);
            return 0;
        }
        /* The separator in the middle moves up. If `right` becomes the last child, only `right` moves to the new node. */
        uint32_t middle = place == TREE_FANOUT ? TREE_FANOUT : TREE_FANOUT / 2;
        tree_node *beside;
        tree_separator *up;
        if (middle == TREE_FANOUT) {
            beside = node_new(trees, parent->level);
            if (!beside) return -1;
            beside->count = 1;
            beside->heads[0] = 0;
            beside->slots[0].child = right;
            ((tree_inner *)(void *)beside)->keys[0] = NULL;
            up = separator;
        } else {
            beside = split_off(trees, parent, middle);
            if (!beside) return -1;
            up = ((tree_inner *)(void *)beside)->keys[0];
            ((tree_inner *)(void *)beside)->keys[0] = NULL;
            beside->heads[0] = 0;
            node_refresh(parent);
            node_refresh(beside);
            if (place <= middle) node_insert(parent, place, separator->bytes, separator->length, right, separator);
            else node_insert(beside, place - middle, separator->bytes, separator->length, right, separator);
        }
        right = beside;
        separator = up;
    }
}

int forest_set(forest *trees, tree_place *path, item *row) {
    int32_t last = path->height - 1;
    trees->working.bytes += item_cost(row);
    if (path->height == 0) {
        tree_node *leaf = node_new(trees, 0);
        if (!leaf) return -1;
        trees->working.roots[path->table] = leaf;
        node_insert(leaf, 0, item_key(row), row->key_length, row, NULL);
        trees->working.counts[path->table]++;
        return 0;
    }
    if (own_path(trees, path) < 0) return -1;
    tree_node *leaf = path->nodes[last];
    uint32_t place = path->at[last];
    if (path->found) {
        leaf->slots[place].item = row;
        trees->working.bytes -= item_cost(path->found);
        return retire(trees, path->found, RETIRED_ITEM, path->found->mod_revision);
    }
    trees->working.counts[path->table]++;
    if (leaf->count < TREE_FANOUT) {
        node_insert(leaf, place, item_key(row), row->key_length, row, NULL);
        return 0;
    }
    /* Keys that arrive in order fill their leaves: behind the last key, only the new item moves to the new leaf. */
    tree_node *right;
    if (place == TREE_FANOUT) {
        right = node_new(trees, 0);
        if (!right) return -1;
        node_insert(right, 0, item_key(row), row->key_length, row, NULL);
    } else {
        right = split_off(trees, leaf, TREE_FANOUT / 2);
        if (!right) return -1;
        if (place <= TREE_FANOUT / 2) node_insert(leaf, place, item_key(row), row->key_length, row, NULL);
        else node_insert(right, place - TREE_FANOUT / 2, item_key(row), row->key_length, row, NULL);
        node_refresh(leaf);
        node_refresh(right);
    }
    tree_separator *separator = separator_between(trees, leaf, right);
    if (!separator) return -1;
    return hang(trees, path, last, right, separator);
}

/* Remove the child at `place` from an inner node, and retire its separator. The first child has none, so the separator
 * of the second child is retired, which becomes the first. */
static int drop_child(forest *trees, tree_node *parent, uint32_t place) {
    tree_inner *inner = (tree_inner *)(void *)parent;
    uint32_t gone = place ? place : 1u;
    if (parent->count > 1) {
        if (retire(trees, inner->keys[gone], RETIRED_PLAIN, inner->keys[gone]->birth) < 0) return -1;
        uint32_t behind = parent->count - gone - 1u;
        memmove(inner->keys + gone, inner->keys + gone + 1, behind * sizeof *inner->keys);
        memmove(parent->heads + gone, parent->heads + gone + 1, behind * sizeof *parent->heads);
    }
    memmove(parent->slots + place, parent->slots + place + 1, (parent->count - place - 1u) * sizeof *parent->slots);
    parent->count--;
    return 0;
}

/* Merge the node at `depth` with a neighbor under the same parent if both have few entries. */
static int maybe_merge(forest *trees, tree_place *path, int32_t depth) {
    tree_node *parent = path->nodes[depth - 1], *node = path->nodes[depth], *left, *right;
    uint32_t place = path->at[depth - 1], kept;
    if (node->count >= TREE_FANOUT / 4 || parent->count < 2) return 0;
    if (place == 0) place = 1;
    left = parent->slots[place - 1].child;
    right = parent->slots[place].child;
    if (left->count + right->count > TREE_FANOUT * 3 / 4) return 0;
    /* The writer must own the left node; the right one is only read. */
    if (left->birth <= trees->published_at) {
        tree_place beside = *path;
        beside.nodes[depth] = left;
        beside.at[depth - 1] = (uint16_t)(place - 1);
        left = node_own(trees, &beside, depth);
        if (!left) return -1;
    }
    kept = left->count;
    memcpy(left->heads + kept, right->heads, right->count * sizeof *left->heads);
    memcpy(left->slots + kept, right->slots, right->count * sizeof *left->slots);
    left->count = (uint16_t)(kept + right->count);
    if (left->level) {
        tree_inner *a = (tree_inner *)(void *)left, *b = (tree_inner *)(void *)right;
        const tree_separator *between = ((tree_inner *)(void *)parent)->keys[place];
        memcpy(a->keys + kept, b->keys, right->count * sizeof *a->keys);
        /* A copy, because drop_child retires the parent's separator. */
        tree_separator *copy = (tree_separator *)pool_take(trees->blocks, sizeof *copy + between->length);
        if (!copy) return -1;
        copy->birth = trees->writing;
        copy->length = between->length;
        memcpy(copy->bytes, between->bytes, between->length);
        a->keys[kept] = copy;
    }
    left->skip = UINT16_MAX; /* forces node_refresh to recompute all heads */
    node_refresh(left);
    if (retire(trees, right, RETIRED_NODE, right->birth) < 0) return -1;
    return drop_child(trees, parent, place);
}

int forest_remove(forest *trees, tree_place *path) {
    int32_t depth = path->height - 1;
    if (!path->found || own_path(trees, path) < 0) return -1;
    tree_node *leaf = path->nodes[depth];
    uint32_t place = path->at[depth], behind = leaf->count - place - 1u;
    memmove(leaf->heads + place, leaf->heads + place + 1, behind * sizeof *leaf->heads);
    memmove(leaf->slots + place, leaf->slots + place + 1, behind * sizeof *leaf->slots);
    leaf->count--;
    trees->working.counts[path->table]--;
    trees->working.bytes -= item_cost(path->found);
    if (retire(trees, path->found, RETIRED_ITEM, path->found->mod_revision) < 0) return -1;
    while (depth > 0) {
        tree_node *node = path->nodes[depth];
        if (node->count == 0) {
            if (drop_child(trees, path->nodes[depth - 1], path->at[depth - 1]) < 0) return -1;
            if (retire(trees, node, RETIRED_NODE, node->birth) < 0) return -1;
        } else if (maybe_merge(trees, path, depth) < 0) {
            return -1;
        }
        depth--;
    }
    tree_node *root = trees->working.roots[path->table];
    while (root->level ? root->count <= 1 : root->count == 0) {
        tree_node *below = root->level && root->count ? root->slots[0].child : NULL;
        if (retire(trees, root, RETIRED_NODE, root->birth) < 0) return -1;
        trees->working.roots[path->table] = root = below;
        if (!root) break;
    }
    return 0;
}

/* ---- Versions ---------------------------------------------------------------------------------------------------- */

void forest_write_at(forest *trees, uint64_t index) { trees->writing = index; }
const tree_node *forest_root(const forest *trees, uint32_t table) { return trees->working.roots[table]; }
uint64_t forest_count(const forest *trees, uint32_t table) { return trees->working.counts[table]; }
uint64_t forest_bytes(const forest *trees) { return trees->working.bytes; }

/* Show the working trees to readers as the version of `index`, and retire the last version at `retired_at`. */
static int replace_version(forest *trees, uint64_t index, uint64_t retired_at) {
    tree_version *fresh = (tree_version *)pool_take(trees->blocks, sizeof *fresh), *old = trees->published;
    if (!fresh) return -1;
    *fresh = trees->working;
    fresh->revision = index;
    __atomic_store_n(&trees->published, fresh, __ATOMIC_SEQ_CST);
    trees->writing = index;
    /* Readers could see the old version until now, whatever its revision is. The birth UINT64_MAX keeps it out of the
     * holds, which have copies of their own. */
    retired gone = {(uintptr_t)old | RETIRED_PLAIN, UINT64_MAX, retired_at};
    return queue_push(trees, &trees->queue, gone);
}

int forest_publish(forest *trees, uint64_t index) {
    uint64_t budget = RECLAIM_BUDGET + 2 * trees->newly_retired;
    if (replace_version(trees, index, index) < 0) return -1;
    if (!trees->published_at) trees->restored_at = index;
    __atomic_store_n(&trees->published_at, index, __ATOMIC_SEQ_CST);
    trees->newly_retired = 0;
    return reclaim(trees, budget);
}

int forest_adopt(forest *trees, forest *from, uint64_t index) {
    if (pool_merge(trees->blocks, from->blocks) < 0) return -1;
    trees->writing = trees->restored_at = index;
    for (uint32_t i = 0; i < TREE_TABLES; i++) {
        /* The tree is retired as a whole, with birth 0, because any version may contain it. */
        if (trees->working.roots[i] && retire(trees, trees->working.roots[i], RETIRED_TREE, 0) < 0) return -1;
    }
    trees->working = from->working;
    trees->has_large |= from->has_large;
    trees->live_nodes += from->live_nodes;
    trees->live_bytes += from->live_bytes;
    memset(&from->working, 0, sizeof from->working);
    /* All its blocks are ours now. Freeing them here spares the thread that frees `from` the way back. */
    while (from->queue.count) free_retired(trees, queue_pop(trees, &from->queue).tagged);
    queue_free(trees, &from->queue);
    pool_free(trees->blocks, from->published);
    from->published = NULL;
    return forest_publish(trees, index);
}

static void discard_large_items(const tree_node *node) {
    for (uint32_t i = 0; i < node->count; i++) {
        if (node->level) discard_large_items(node->slots[i].child);
        else if (!item_is_pooled(node->slots[i].item))
            system_discard(node->slots[i].item->bytes, item_bytes(node->slots[i].item) - sizeof(item));
    }
}

void forest_discard(const forest *trees) {
    /* The writer never changes the published version, so it is whole at any instant. */
    for (uint32_t i = 0; trees->has_large && i < TREE_TABLES; i++)
        if (trees->published->roots[i]) discard_large_items(trees->published->roots[i]);
    pool_discard(trees->blocks);
}

forest_hold *forest_keep(forest *trees) {
    if (reclaim(trees, RECLAIM_BUDGET) < 0) return NULL; /* to free the slots of dropped holds */
    for (uint32_t i = 0; i < TREE_HOLDS; i++) {
        forest_hold *hold = &trees->holds[i];
        if (hold->version) continue;
        hold->version = (tree_version *)malloc(sizeof *hold->version);
        if (!hold->version) return NULL;
        *hold->version = *trees->published;
        hold->owner = trees;
        hold->dropped = 0;
        return hold;
    }
    return NULL;
}

uint32_t forest_free_holds(const forest *trees) {
    uint32_t count = 0;
    for (uint32_t i = 0; i < TREE_HOLDS; i++) count += !trees->holds[i].version;
    return count;
}

uint64_t forest_held_bytes(const forest *trees, uint64_t revision) {
    uint64_t bytes = 0;
    for (uint32_t i = 0; i < TREE_HOLDS; i++)
        if (trees->holds[i].version && trees->holds[i].version->revision == revision) bytes += trees->holds[i].waiting_bytes;
    return bytes;
}

const tree_version *forest_held(const forest_hold *hold) { return hold->version; }
void forest_drop(forest_hold *hold) { __atomic_store_n(&hold->dropped, 1u, __ATOMIC_RELEASE); }

const tree_version *forest_pin(forest *trees, uint32_t *ticket) {
    /* The address of this thread's stack spreads the threads over the slots without a thread-local variable. */
    uint32_t slot = (uint32_t)(((uintptr_t)ticket >> 14) * 0x9E3779B1u) >> 26;
    for (;; slot = (slot + 1) % TREE_PINS) {
        uint64_t empty = 0, seen = __atomic_load_n(&trees->published_at, __ATOMIC_ACQUIRE) + 1;
        /* The announcement is ordered before the load of the version below. A writer that scanned the pins before it
         * had already published. */
        if (__atomic_compare_exchange_n(&trees->pins[slot].announced, &empty, seen, 0, __ATOMIC_SEQ_CST,
                                        __ATOMIC_RELAXED))
            break;
    }
    *ticket = slot;
    return __atomic_load_n(&trees->published, __ATOMIC_SEQ_CST);
}

void forest_unpin(forest *trees, uint32_t ticket) {
    __atomic_store_n(&trees->pins[ticket].announced, 0, __ATOMIC_RELEASE);
}

forest_figures forest_measure(const forest *trees) {
    forest_figures out = {trees->live_nodes, trees->queue.count, trees->live_bytes};
    for (uint32_t i = 0; i < TREE_HOLDS; i++) out.retired += trees->holds[i].waiting.count;
    return out;
}

/* ---- Moving rows out of draining slabs --------------------------------------------------------------------------- */

pool *forest_pool(forest *trees) { return trees->blocks; }
void forest_begin_moving(forest *trees) { trees->next_length = 0; }

item *forest_moved_copy(forest *trees, const item *row) {
    /* A copy of a row that has another user would not free the original. */
    if (!item_is_pooled(row) || !pool_is_draining(row) || buffer_references((const buffer *)(const void *)row) != 1)
        return NULL;
    item *copy = (item *)pool_take(trees->blocks, item_bytes(row));
    if (!copy) return NULL;
    copy->references = BUFFER_FOREIGN | 1; /* a reader may be changing those of the original */
    memcpy(&copy->length, &row->length, item_bytes(row) - offsetof(item, length));
    return copy;
}

/* Move what is draining of the leaf at the end of a path. Returns the bytes that were read or written, or -1.
 *
 * This is a change like one of the next entry, but it is published under the current revision. So the new nodes must
 * count as visible, which the next entry then copies before it changes them. */
static int64_t move_leaf(forest *trees, tree_place *path) {
    const uint64_t revision = trees->published_at;
    const int32_t last = path->height - 1;
    int64_t bytes = NODE_SIZE;
    trees->writing = revision + 1;
    if (pool_is_draining(path->nodes[last]) && own_path(trees, path) < 0) return -1;
    for (uint32_t i = 0; i < path->nodes[last]->count; i++) {
        item *row = path->nodes[last]->slots[i].item, *copy = forest_moved_copy(trees, row);
        bytes += 64;
        if (!copy) continue;
        if (own_path(trees, path) < 0) return -1;
        path->nodes[last]->slots[i].item = copy;
        if (retire(trees, row, RETIRED_ITEM, row->mod_revision) < 0) return -1;
        bytes += (int64_t)item_bytes(copy);
    }
    trees->writing = revision;
    if (path->nodes[last]->birth <= revision) return bytes;
    for (int32_t depth = 0; depth <= last; depth++) path->nodes[depth]->birth = revision;
    return replace_version(trees, revision, revision + 1) < 0 ? -1 : bytes + path->height * (int64_t)INNER_SIZE;
}

/* Set next_key to the first key that the leaf after this path may have. Returns 0 if there is no such leaf. */
static int find_next_leaf(forest *trees, const tree_place *path) {
    for (int32_t depth = path->height - 2; depth >= 0; depth--) {
        if (path->at[depth] + 1u == path->nodes[depth]->count) continue;
        const uint8_t *key = node_key(path->nodes[depth], path->at[depth] + 1u, &trees->next_length);
        memcpy(trees->next_key, key, trees->next_length);
        return 1;
    }
    return 0;
}

int forest_move_rows(forest *trees, uint32_t table, uint64_t budget) {
    int has_more = trees->working.roots[table] && trees->writing == trees->published_at;
    for (uint64_t done = 0; has_more && done < budget;) {
        tree_place path;
        forest_seek(trees, table, trees->next_key, trees->next_length, &path);
        int64_t bytes = move_leaf(trees, &path);
        if (bytes < 0) return -1;
        done += (uint64_t)bytes;
        has_more = find_next_leaf(trees, &path);
    }
    uint64_t retired_now = trees->newly_retired;
    trees->newly_retired = 0;
    return reclaim(trees, RECLAIM_BUDGET + 2 * retired_now) < 0 ? -1 : has_more;
}
