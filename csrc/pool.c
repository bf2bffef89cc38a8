/* The slabs of pool.h. */
#include "system.h"

#include "pool.h"

/* AddressSanitizer knows nothing of mapped memory, unless it is told which blocks are free. */
#ifdef __SANITIZE_ADDRESS__
#include <sanitizer/asan_interface.h>
#else
#define ASAN_POISON_MEMORY_REGION(start, size) ((void)0)
#define ASAN_UNPOISON_MEMORY_REGION(start, size) ((void)0)
#endif

/* Sizes are multiples of 8 up to FINE_MAX. Each doubling above has 32 sizes, so a block wastes at most 3 %. */
enum { BLOCK_MIN = 48, FINE_MAX = 512, SIZES = FINE_MAX / 8 + 6 * 32 + 1 };
enum { SLAB_WORDS = POOL_SLAB_BYTES / BLOCK_MIN / 64 + 1, SLAB_HEAD = 2816 };

/* SLAB_OPEN ◄──► SLAB_FULL; SLAB_OPEN ◄──► SLAB_DRAINING; each of them ──► SLAB_EMPTY ──► SLAB_OPEN, for any size */
enum { SLAB_EMPTY, SLAB_OPEN, SLAB_FULL, SLAB_DRAINING };

typedef struct slab {
    pool *owner;
    struct slab *previous, *next; /* among the open slabs of its size, or among the empty ones */
    uint32_t position;            /* in pool.slabs */
    uint32_t block_bytes, capacity, used;
    uint32_t reached;    /* no block from here on was in use since the slab was empty */
    uint32_t first_word; /* the words before it have no free block */
    uint16_t size;       /* the number of its size */
    uint8_t state;
    uint8_t has_freed; /* since the last sweep */
    uint64_t in_use[SLAB_WORDS];
} slab;

QUORATE_STATIC_ASSERT(sizeof(slab) <= SLAB_HEAD, "the blocks begin behind the head");

struct pool {
    void *returned;     /* atomic: a stack of blocks, linked through their first bytes; the pool itself once it is closed */
    uint64_t remaining; /* atomic: of a closed pool, the blocks in use, and one for the thread that closes it */
    /* Only the owner uses the fields below. */
    void *collected; /* taken from `returned`, and not freed yet */
    slab *open[SIZES], *empty;
    uint64_t freed[SIZES]; /* blocks that make up the surplus */
    slab **slabs; /* the first `count` are mapped at every instant, because a fork may copy the pool at any */
    uint32_t count, room;
    uint32_t unswept; /* the sweep has yet to look at so many of the first slabs */
    uint64_t used, surplus, least_surplus;
};

/* ---- Slabs ------------------------------------------------------------------------------------------------------- */

/* Round a size up to that of a block, and return its number. */
static uint32_t round_up(uint32_t *bytes) {
    uint32_t size = *bytes < BLOCK_MIN ? BLOCK_MIN : *bytes, shift = 3;
    if (size > FINE_MAX) shift = 26u - (uint32_t)__builtin_clz(size - 1);
    uint32_t steps = ((size - 1) >> shift) + 1;
    *bytes = steps << shift;
    return steps + 32 * (shift - 3);
}

static slab *slab_of(const void *block) { return (slab *)((uintptr_t)block & ~(uintptr_t)(POOL_SLAB_BYTES - 1)); }
static uint8_t *block_at(slab *one, uint32_t number) { return (uint8_t *)one + SLAB_HEAD + number * one->block_bytes; }

static slab **list_of(pool *blocks, const slab *one) {
    return one->state == SLAB_OPEN ? &blocks->open[one->size] : one->state == SLAB_EMPTY ? &blocks->empty : NULL;
}

static void enter_list(pool *blocks, slab *one) {
    slab **list = list_of(blocks, one);
    if (!list) return;
    one->previous = NULL;
    one->next = *list;
    if (*list) (*list)->previous = one;
    *list = one;
}

static void leave_list(pool *blocks, slab *one) {
    slab **list = list_of(blocks, one);
    if (!list) return;
    *(one->previous ? &one->previous->next : list) = one->next;
    if (one->next) one->next->previous = one->previous;
}

static void change_state(pool *blocks, slab *one, uint8_t state) {
    leave_list(blocks, one);
    one->state = state;
    enter_list(blocks, one);
}

static int make_room(pool *blocks, uint32_t more) {
    if (blocks->count + more <= blocks->room) return 0;
    uint32_t room = 2 * (blocks->count + more);
    slab **slabs = (slab **)malloc(room * sizeof *slabs), **old = blocks->slabs;
    if (!slabs) return -1;
    if (old) memcpy(slabs, old, blocks->count * sizeof *slabs);
    __atomic_store_n(&blocks->slabs, slabs, __ATOMIC_SEQ_CST);
    free(old);
    blocks->room = room;
    return 0;
}

static void add_slab(pool *blocks, slab *one) {
    one->owner = blocks;
    one->position = blocks->count;
    blocks->slabs[blocks->count] = one;
    __atomic_store_n(&blocks->count, blocks->count + 1, __ATOMIC_RELEASE);
    enter_list(blocks, one);
}

static slab *map_slab(void) {
    /* The system tends to put a mapping next to the last one, so this is mostly aligned, and both count as one. */
    uint8_t *memory = (uint8_t *)system_map(POOL_SLAB_BYTES);
    if (!memory || (void *)slab_of(memory) == (void *)memory) return slab_of(memory);
    munmap(memory, POOL_SLAB_BYTES);
    if (!(memory = (uint8_t *)system_map(2 * POOL_SLAB_BYTES))) return NULL;
    slab *one = slab_of(memory + POOL_SLAB_BYTES);
    size_t before = (size_t)((uint8_t *)one - memory);
    munmap(memory, before);
    if (before < POOL_SLAB_BYTES) munmap((uint8_t *)one + POOL_SLAB_BYTES, POOL_SLAB_BYTES - before);
    return one;
}

static void unmap_slab(slab *one) {
    ASAN_UNPOISON_MEMORY_REGION(one, POOL_SLAB_BYTES);
    munmap(one, POOL_SLAB_BYTES);
}

/* Return an open slab for a size that has none. NULL if out of memory. */
static slab *open_slab(pool *blocks, uint32_t size, uint32_t block_bytes) {
    slab *one = blocks->empty;
    if (!one) {
        if (make_room(blocks, 1) < 0 || !(one = map_slab())) return NULL;
        ASAN_POISON_MEMORY_REGION((uint8_t *)one + SLAB_HEAD, POOL_SLAB_BYTES - SLAB_HEAD);
        add_slab(blocks, one);
    }
    one->size = (uint16_t)size;
    one->block_bytes = block_bytes;
    one->capacity = (POOL_SLAB_BYTES - SLAB_HEAD) / block_bytes;
    one->reached = one->first_word = 0;
    change_state(blocks, one, SLAB_OPEN);
    return one;
}

/* ---- Blocks ------------------------------------------------------------------------------------------------------ */

void *pool_take(pool *blocks, size_t bytes) {
    uint32_t block_bytes = (uint32_t)bytes, size = round_up(&block_bytes);
    slab *one = blocks->open[size];
    if (!one && !(one = open_slab(blocks, size, block_bytes))) return NULL;
    while (one->in_use[one->first_word] == UINT64_MAX) one->first_word++;
    uint32_t bit = (uint32_t)__builtin_ctzll(~one->in_use[one->first_word]), number = 64 * one->first_word + bit;
    one->in_use[one->first_word] |= (uint64_t)1 << bit;
    if (number >= one->reached) one->reached = number + 1;
    if (++one->used == one->capacity) change_state(blocks, one, SLAB_FULL);
    blocks->used += block_bytes;
    if (blocks->freed[size]) {
        blocks->freed[size]--;
        blocks->surplus -= block_bytes;
        if (blocks->surplus < blocks->least_surplus) blocks->least_surplus = blocks->surplus;
    }
    ASAN_UNPOISON_MEMORY_REGION(block_at(one, number), bytes);
    return block_at(one, number);
}

void pool_free(pool *blocks, void *block) {
    slab *one = slab_of(block);
    if (one->owner != blocks) {
        pool_return(block);
        return;
    }
    uint32_t number = (uint32_t)((uint8_t *)block - block_at(one, 0)) / one->block_bytes;
    ASAN_POISON_MEMORY_REGION(block, one->block_bytes);
    one->in_use[number / 64] &= ~((uint64_t)1 << number % 64);
    if (number / 64 < one->first_word) one->first_word = number / 64;
    one->has_freed = 1;
    if (--one->used == 0) change_state(blocks, one, SLAB_EMPTY);
    else if (one->state == SLAB_FULL) change_state(blocks, one, SLAB_OPEN);
    blocks->used -= one->block_bytes;
    blocks->freed[one->size]++;
    blocks->surplus += one->block_bytes;
}

int pool_collect(pool *blocks, uint64_t budget) {
    for (; budget; budget--) {
        if (!blocks->collected) {
            if (!__atomic_load_n(&blocks->returned, __ATOMIC_RELAXED)) return 0;
            blocks->collected = __atomic_exchange_n(&blocks->returned, NULL, __ATOMIC_ACQUIRE);
        }
        void *block = blocks->collected;
        blocks->collected = *(void **)block;
        pool_free(blocks, block);
    }
    return 1;
}

uint32_t pool_block_bytes(const void *block) { return slab_of(block)->block_bytes; }

pool_figures pool_measure(const pool *blocks) {
    pool_figures figures = {blocks->used, blocks->surplus, blocks->count};
    return figures;
}

uint64_t pool_lasting_surplus(pool *blocks) {
    uint64_t least = blocks->least_surplus;
    blocks->least_surplus = blocks->surplus;
    return least;
}

/* ---- Giving memory back ------------------------------------------------------------------------------------------ */

void pool_begin_sweep(pool *blocks) {
    memset(blocks->freed, 0, sizeof blocks->freed);
    blocks->surplus = blocks->least_surplus = 0;
    blocks->unswept = blocks->count;
}

static void discard_free_pages(slab *one) {
    uint8_t *start = block_at(one, 0); /* of the free bytes before the next block in use */
    for (uint32_t word = 0; 64 * word < one->reached; word++) {
        for (uint64_t bits = one->in_use[word]; bits; bits &= bits - 1) {
            uint8_t *block = block_at(one, 64 * word + (uint32_t)__builtin_ctzll(bits));
            if (block - start >= 4096) system_discard(start, (size_t)(block - start));
            start = block + one->block_bytes;
        }
    }
    system_discard(start, (size_t)((uint8_t *)one + POOL_SLAB_BYTES - start));
    one->has_freed = 0;
}

int pool_sweep(pool *blocks) {
    while (blocks->unswept) {
        slab *one = blocks->slabs[--blocks->unswept];
        if (one->state == SLAB_EMPTY) {
            leave_list(blocks, one);
            blocks->slabs[one->position] = blocks->slabs[--blocks->count];
            blocks->slabs[one->position]->position = one->position;
            unmap_slab(one);
            break;
        }
        if (one->has_freed && one->state != SLAB_FULL) {
            discard_free_pages(one);
            break;
        }
    }
    return blocks->unswept != 0;
}

static int is_sparse(const slab *one) { return one->state == SLAB_OPEN && one->used < one->reached / 2; }

int pool_begin_draining(pool *blocks, uint64_t least) {
    uint64_t unused = 0;
    for (uint32_t i = 0; i < blocks->count; i++) {
        const slab *one = blocks->slabs[i];
        if (is_sparse(one)) unused += (uint64_t)(one->reached - one->used) * one->block_bytes;
    }
    if (unused <= least) return 0;
    for (uint32_t i = 0; i < blocks->count; i++)
        if (is_sparse(blocks->slabs[i])) change_state(blocks, blocks->slabs[i], SLAB_DRAINING);
    return 1;
}

int pool_is_draining(const void *block) { return slab_of(block)->state == SLAB_DRAINING; }

void pool_end_draining(pool *blocks) {
    for (uint32_t i = 0; i < blocks->count; i++)
        if (blocks->slabs[i]->state == SLAB_DRAINING) change_state(blocks, blocks->slabs[i], SLAB_OPEN);
}

void pool_discard(const pool *blocks) {
    for (uint32_t i = 0; i < blocks->count; i++) system_discard(blocks->slabs[i], POOL_SLAB_BYTES);
}

/* ---- Creation and destruction ------------------------------------------------------------------------------------ */

pool *pool_new(void) { return (pool *)calloc(1, sizeof(pool)); }

int pool_merge(pool *blocks, pool *from) {
    if (make_room(blocks, from->count) < 0) return -1;
    pool_collect(from, UINT64_MAX);
    for (uint32_t i = 0; i < from->count; i++) add_slab(blocks, from->slabs[i]);
    blocks->used += from->used;
    free(from->slabs);
    memset(from, 0, sizeof *from);
    return 0;
}

/* Count blocks of a closed pool as returned, and end the pool with the last one. */
static void count_returned(pool *blocks, uint64_t count) {
    if (__atomic_sub_fetch(&blocks->remaining, count, __ATOMIC_ACQ_REL)) return;
    for (uint32_t i = 0; i < blocks->count; i++) unmap_slab(blocks->slabs[i]);
    free(blocks->slabs);
    free(blocks);
}

void pool_close(pool *blocks) {
    uint64_t returned = 1;
    if (!blocks) return;
    pool_collect(blocks, UINT64_MAX);
    pool_begin_sweep(blocks);
    while (pool_sweep(blocks)) {}
    blocks->remaining = 1;
    for (uint32_t i = 0; i < blocks->count; i++) blocks->remaining += blocks->slabs[i]->used;
    void *block = __atomic_exchange_n(&blocks->returned, (void *)blocks, __ATOMIC_ACQ_REL);
    for (; block; returned++) block = *(void **)block;
    count_returned(blocks, returned);
}

void pool_return(void *block) {
    pool *blocks = slab_of(block)->owner;
    void *first = __atomic_load_n(&blocks->returned, __ATOMIC_ACQUIRE);
    while (first != (void *)blocks) {
        *(void **)block = first;
        if (__atomic_compare_exchange_n(&blocks->returned, &first, block, 1, __ATOMIC_ACQ_REL, __ATOMIC_ACQUIRE)) return;
    }
    count_returned(blocks, 1);
}
