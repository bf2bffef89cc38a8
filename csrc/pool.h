/* Memory for the rows and nodes of a forest, which goes back to the system when they are gone.
 *
 * malloc keeps what is freed in the middle of its heaps, and the only remedies act on the whole process, which may be
 * the user's. So a pool maps its own *slabs*. A slab has blocks of one size, and a bitmap of those in use. Its address
 * is a multiple of its size, so a block needs no header.
 *
 * One thread owns a pool. Any thread may return a block, without a lock, and also after the pool was closed. The owner
 * gives memory back in two ways, each in small steps:
 *
 *    - A *sweep* unmaps empty slabs, and discards the pages of the others on which no block is in use.
 *    - While slabs are *draining*, no new block comes from them. The owner moves their blocks, and then sweeps.
 *
 * This file must not learn what the blocks contain. */
#ifndef QUORATE_POOL_H
#define QUORATE_POOL_H

#include "base.h"

#ifdef __cplusplus
extern "C" {
#endif

enum { POOL_SLAB_BYTES = 1 << 20, POOL_BLOCK_MAX = 32768 };

typedef struct pool pool;

typedef struct pool_figures {
    uint64_t used;    /* bytes of the blocks that are in use */
    uint64_t surplus; /* bytes that were freed since the last sweep began, and were not used again */
    uint64_t slabs;
} pool_figures;

/* ---- The owner --------------------------------------------------------------------------------------------------- */

/* Create an empty pool. NULL if out of memory. */
pool *pool_new(void);
/* Give up a pool, which may be NULL. It ends when its last block is returned. */
void pool_close(pool *blocks);
/* Take over all slabs of `from`, whose blocks no other thread has. Returns 0, or -1 if out of memory. */
int pool_merge(pool *blocks, pool *from);

/* Return a block of at least `size` bytes, at most POOL_BLOCK_MAX, aligned to 8. NULL if out of memory. */
void *pool_take(pool *blocks, size_t size);
/* Free a block. One of another pool is returned to that pool. */
void pool_free(pool *blocks, void *block);
/* Free up to `budget` of the blocks that other threads have returned. Returns whether more are waiting. */
int pool_collect(pool *blocks, uint64_t budget);
/* Return the size of a block, which may be more than was asked for. */
uint32_t pool_block_bytes(const void *block);
pool_figures pool_measure(const pool *blocks);
/* Return the smallest surplus since the last call: the memory that was not needed at any time. */
uint64_t pool_lasting_surplus(pool *blocks);

/* Begin a sweep. pool_sweep then deals with one slab at a time, and returns whether there are more. */
void pool_begin_sweep(pool *blocks);
int pool_sweep(pool *blocks);
/* Let the slabs drain that are less than half used, if they have more than `least` free bytes. Returns whether they do. */
int pool_begin_draining(pool *blocks, uint64_t least);
int pool_is_draining(const void *block);
void pool_end_draining(pool *blocks);

/* ---- A forked child ---------------------------------------------------------------------------------------------- */

/* Give up this process's copy of all blocks, whatever the owner was doing at the fork. Their content is lost, and the
 * pool must not be used again. */
void pool_discard(const pool *blocks);

/* ---- Any thread -------------------------------------------------------------------------------------------------- */

/* Return a block to its pool. */
void pool_return(void *block);

#ifdef __cplusplus
}
#endif
#endif
