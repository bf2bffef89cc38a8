/* Divides a table into slices, so that work on all of its keys can pause between them. Depends on tree.h only. */
#ifndef QUORATE_TREE_SLICE_H
#define QUORATE_TREE_SLICE_H

#include "tree.h"

/* Return the first item after the slice in which a key is or would be; NULL if that slice is the last one.
 * A slice is the leaves of one parent, so it has at most TREE_FANOUT * TREE_FANOUT items. */
static inline const item *tree_slice_end(const tree_node *root, const void *key, uint32_t length) {
    tree_cursor cursor;
    tree_seek(&cursor, root, key, length);
    if (cursor.height < 3) return NULL;
    for (int32_t depth = cursor.height - 2; depth < cursor.height; depth++)
        cursor.at[depth] = (uint16_t)(cursor.nodes[depth]->count - 1);
    tree_next(&cursor);
    return tree_at(&cursor);
}

#endif
