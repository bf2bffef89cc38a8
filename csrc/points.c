/* Construction of the rings of points.h, and searches for many hashes. */
#include "points.h"

#include "xxh3.h"

#include <stdlib.h>

enum {
    SORT_SMALL = 24,
    CHUNK = 1024,        /* points that are generated at a time */
    ONE_BLOCK_BITS = 18, /* log2 of the buckets from which on a ring has several blocks; below, a copy takes a tenth
                          * of a millisecond */
    BUCKET_BITS = 8      /* of each block, if there are several; each then has 256 to 511 points */
};

/* Return log2 of the number of buckets for `count` points. A bucket gets one or two points, because a small index stays
 * in the cache, and four comparisons cost less than a cache miss. */
static uint32_t index_bits(uint32_t count) { return count < 4 ? 1 : 31u - (uint32_t)__builtin_clz(count); }

static void choose_blocks(points *ring, uint32_t count) {
    const uint32_t bits = index_bits(count);
    ring->count = count;
    ring->bits = bits < ONE_BLOCK_BITS ? 0 : bits - BUCKET_BITS;
    ring->bucket_bits = bits - ring->bits;
}

int points_keeps_blocks(const points *ring, uint32_t count) {
    const uint32_t bits = ring->bits + ring->bucket_bits;
    return index_bits(count) == bits || index_bits(count - count / 4) == bits || index_bits(count + count / 4) == bits;
}

static size_t block_bytes(const points *ring, uint32_t count) {
    return sizeof(points_block) + points_buckets_each(ring) * sizeof(uint32_t) +
           ((size_t)count + POINTS_PAD) * (sizeof(uint64_t) + sizeof(uint16_t));
}

size_t points_bytes(const points *ring) {
    return points_blocks(ring) * (sizeof(points_block *) + block_bytes(ring, 0)) +
           ring->count * (sizeof(uint64_t) + sizeof(uint16_t));
}

static points_block *new_block(const points *ring, uint32_t count) {
    points_block *block = (points_block *)malloc(block_bytes(ring, count));
    if (!block) return NULL;
    block->references = 1;
    block->count = count;
    return block;
}

static uint16_t *rests_of(const points *ring, const points_block *block) {
    return points_rests(points_marks(ring, block), block->count);
}

/* Fill in the fields that are derived from the blocks, once the ring is complete. */
static int finish(points *ring) {
    ring->shift = 64 - ring->bucket_bits;
    ring->marks = ring->bits ? NULL : points_marks(ring, ring->blocks[0]);
    ring->buckets = ring->bits ? NULL : points_buckets(ring->blocks[0]);
    return 0;
}

static points_block *retain(points_block *block) {
    __atomic_fetch_add(&block->references, 1u, __ATOMIC_RELAXED);
    return block;
}

static void release(points_block *block) {
    /* The release order publishes the reads of this ring to the thread that frees; the acquire order lets the last
     * holder see them. */
    if (block && __atomic_fetch_sub(&block->references, 1u, __ATOMIC_ACQ_REL) == 1) free(block);
}

void points_free(points *ring) {
    if (!ring->blocks) return;
    for (uint32_t i = 0; i < points_blocks(ring); i++) release(ring->blocks[i]);
    free(ring->blocks);
    ring->blocks = NULL;
}

void points_generate(uint64_t *hashes, const void *name, size_t length, uint64_t ring_seed, uint32_t first,
                     uint32_t last) {
    /* For names of the usual lengths, the branch on the length is outside the loop. */
    const uint8_t *text = (const uint8_t *)name;
    if (length >= 9 && length <= 16) {
        for (uint32_t v = first; v < last; v++) *hashes++ = xxh3_64_9to16(text, length, points_seed(ring_seed, v));
    } else if (length >= 4 && length <= 8) {
        for (uint32_t v = first; v < last; v++) *hashes++ = xxh3_64_4to8(text, length, points_seed(ring_seed, v));
    } else {
        for (uint32_t v = first; v < last; v++) *hashes++ = xxh3_64(text, length, points_seed(ring_seed, v));
    }
}

static void sort_by_insertion(uint64_t *hashes, uint32_t count) {
    for (uint32_t i = 1; i < count; i++) {
        const uint64_t h = hashes[i];
        uint32_t j = i;
        for (; j && hashes[j - 1] > h; j--) hashes[j] = hashes[j - 1];
        hashes[j] = h;
    }
}

/* Radix sort in place, from the top byte down: at most eight levels, so no input makes it quadratic. */
static void sort_from_byte(uint64_t *hashes, uint32_t count, unsigned shift) {
    uint32_t next[256], end[256] = {0}, sum = 0;
    for (uint32_t i = 0; i < count; i++) end[(hashes[i] >> shift) & 255]++;
    for (unsigned b = 0; b < 256; b++) {
        next[b] = sum;
        sum += end[b];
        end[b] = sum;
    }
    for (unsigned b = 0; b < 256; b++) {
        while (next[b] < end[b]) {
            const uint64_t h = hashes[next[b]];
            const unsigned home = (unsigned)(h >> shift) & 255;
            hashes[next[b]] = hashes[next[home]];
            hashes[next[home]++] = h;
        }
    }
    for (unsigned b = 0, start = 0; b < 256; start = end[b++]) {
        const uint32_t size = end[b] - start;
        if (size <= SORT_SMALL) sort_by_insertion(hashes + start, size);
        else if (shift) sort_from_byte(hashes + start, size, shift - 8);
    }
}

void points_sort(uint64_t *hashes, uint32_t count) {
    if (count <= SORT_SMALL) sort_by_insertion(hashes, count);
    else sort_from_byte(hashes, count, 56);
}

static inline uint64_t mark_of(uint64_t hash, uint16_t owner) { return (hash & ~(uint64_t)0xffff) | owner; }

static inline int is_after(uint64_t mark, uint16_t rest, uint64_t other_mark, uint16_t other_rest) {
    if (QUORATE_LIKELY(mark >> 16 != other_mark >> 16)) return mark > other_mark;
    return rest > other_rest || (rest == other_rest && mark > other_mark);
}

/* One pass of Shell's sort. With a gap of 1 this is an insertion sort. */
static inline void sort_with_gap(uint64_t *marks, uint16_t *rests, uint32_t count, uint32_t gap) {
    for (uint32_t i = gap; i < count; i++) {
        const uint64_t mark = marks[i];
        const uint16_t rest = rests[i];
        uint32_t j = i;
        for (; j >= gap && is_after(marks[j - gap], rests[j - gap], mark, rest); j -= gap) {
            marks[j] = marks[j - gap];
            rests[j] = rests[j - gap];
        }
        marks[j] = mark;
        rests[j] = rest;
    }
}

/* Sort points that are already in the order of their buckets. No point leaves its bucket, so one insertion sort of the
 * whole block takes linear time, and it mispredicts fewer branches than a sort of each bucket. Only chosen names can
 * produce a crowded bucket; Shell's gaps then keep the sort from taking quadratic time. */
static void sort_marks(uint64_t *marks, uint16_t *rests, uint32_t count, int is_crowded) {
    static const uint32_t gaps[] = {701, 301, 132, 57, 23, 10, 4};
    for (size_t g = 0; is_crowded && g < sizeof gaps / sizeof *gaps; g++) sort_with_gap(marks, rests, count, gaps[g]);
    sort_with_gap(marks, rests, count, 1);
}

static void pad(const points *ring, points_block *block, uint16_t owner) {
    for (uint32_t i = 0; i < POINTS_PAD; i++) {
        points_marks(ring, block)[block->count + i] = mark_of(UINT64_MAX, owner);
        rests_of(ring, block)[block->count + i] = UINT16_MAX;
    }
}

static inline uint16_t pad_owner(const points *ring, const points_block *block) {
    return (uint16_t)points_marks(ring, block)[block->count];
}
static inline uint16_t first_owner(const points *ring, const points_block *block) {
    return (uint16_t)points_marks(ring, block)[0];
}

/* While a ring is built, a block holds its points unordered, each hash next to its owner, so that a point costs one
 * cache miss. */
enum { RAW_BYTES = sizeof(uint64_t) + sizeof(uint16_t) };

static inline uint8_t *put_raw(uint8_t *raw, uint64_t hash, uint16_t owner) {
    memcpy(raw, &hash, sizeof hash);
    memcpy(raw + sizeof hash, &owner, sizeof owner);
    return raw + RAW_BYTES;
}

static inline uint64_t raw_hash(const uint8_t *raw, uint32_t i) {
    uint64_t hash;
    memcpy(&hash, raw + (size_t)RAW_BYTES * i, sizeof hash);
    return hash;
}

static inline uint16_t raw_owner(const uint8_t *raw, uint32_t i) {
    uint16_t owner;
    memcpy(&owner, raw + (size_t)RAW_BYTES * i + sizeof(uint64_t), sizeof owner);
    return owner;
}

/* Fill a block from its unordered points. */
static void fill_block(const points *ring, points_block *block, const uint8_t *raw) {
    uint32_t *buckets = points_buckets(block);
    uint64_t *marks = points_marks(ring, block);
    uint16_t *rests = rests_of(ring, block);
    const uint32_t count = block->count;
    /* Local copies, because the compiler cannot know that the loops do not write to `ring`. */
    const uint32_t size = points_buckets_each(ring), mask = size - 1, shift = 64 - ring->bits - ring->bucket_bits;
    memset(buckets, 0, size * sizeof *buckets);
    for (uint32_t i = 0; i < count; i++) buckets[raw_hash(raw, i) >> shift & mask]++;
    uint32_t sum = 0;
    int is_crowded = 0;
    for (uint32_t b = 0; b < size; b++) {
        is_crowded |= buckets[b] > SORT_SMALL;
        buckets[b] = sum += buckets[b];
    }
    /* Each bucket is filled from its end, so its entry ends up as the position of its first point. */
    for (uint32_t i = count; i-- > 0;) {
        const uint64_t hash = raw_hash(raw, i);
        const uint32_t place = --buckets[hash >> shift & mask];
        marks[place] = mark_of(hash, raw_owner(raw, i));
        rests[place] = (uint16_t)hash;
    }
    sort_marks(marks, rests, count, is_crowded);
}

/* Allocate the blocks, each with room for its number of points. Returns 0, or -1 if out of memory. */
static int make_blocks(points *ring, const uint32_t *sizes) {
    for (uint32_t b = 0; b < points_blocks(ring); b++)
        if (!(ring->blocks[b] = new_block(ring, sizes[b]))) return -1;
    return 0;
}

/* Generate all points. With `ends`, append each point to its block; without, count the points of each block in `sizes`. */
static void deal(const points *ring, const points_node *nodes, uint32_t n, uint64_t seed, uint32_t *sizes,
                 uint8_t **ends) {
    uint64_t chunk[CHUNK];
    for (uint32_t i = 0; i < n; i++) {
        for (uint32_t first = 0; first < nodes[i].count; first += CHUNK) {
            const uint32_t size = nodes[i].count - first < CHUNK ? nodes[i].count - first : CHUNK;
            const uint64_t *hashes = nodes[i].hashes ? nodes[i].hashes + first : chunk;
            if (hashes == chunk) points_generate(chunk, nodes[i].name, nodes[i].length, seed, first, first + size);
            if (!ring->bits) {
                uint8_t *end = ends[0];
                for (uint32_t k = 0; k < size; k++) end = put_raw(end, hashes[k], (uint16_t)i);
                ends[0] = end;
                continue;
            }
            for (uint32_t k = 0; k < size; k++) {
                const uint32_t block = points_block_of(ring, hashes[k]);
                if (ends) ends[block] = put_raw(ends[block], hashes[k], (uint16_t)i);
                else sizes[block]++;
            }
        }
    }
}

int points_build(points *ring, const points_node *nodes, uint32_t n, uint64_t seed) {
    uint32_t total = 0, most = 0;
    for (uint32_t i = 0; i < n; i++) total += nodes[i].count;
    choose_blocks(ring, total);
    const uint32_t blocks = points_blocks(ring);
    ring->blocks = (points_block **)calloc(blocks, sizeof *ring->blocks);
    uint32_t *sizes = (uint32_t *)calloc(blocks, sizeof *sizes);
    uint8_t **ends = (uint8_t **)malloc(blocks * sizeof *ends), *raw = NULL;
    int done = -1;
    if (!ring->blocks || !sizes || !ends) goto out;
    /* Generating the points twice is cheaper than the memory to keep them while they are counted. */
    if (ring->bits) deal(ring, nodes, n, seed, sizes, NULL);
    else sizes[0] = total;
    for (uint32_t b = 0; b < blocks; b++)
        if (sizes[b] > most) most = sizes[b];
    raw = (uint8_t *)malloc((size_t)RAW_BYTES * (most + 1));
    if (!raw || make_blocks(ring, sizes) < 0) goto out;
    for (uint32_t b = 0; b < blocks; b++) ends[b] = ring->bits ? (uint8_t *)points_marks(ring, ring->blocks[b]) : raw;
    deal(ring, nodes, n, seed, NULL, ends);
    uint16_t next = 0;
    for (uint32_t b = blocks; b-- > 0;) {
        if (ring->bits) memcpy(raw, points_marks(ring, ring->blocks[b]), (size_t)RAW_BYTES * sizes[b]);
        fill_block(ring, ring->blocks[b], raw);
        if (sizes[b]) next = first_owner(ring, ring->blocks[b]);
    }
    for (uint32_t b = blocks; b-- > 0;) {
        pad(ring, ring->blocks[b], next);
        if (sizes[b]) next = first_owner(ring, ring->blocks[b]);
    }
    done = finish(ring);
out:
    free(sizes);
    free(ends);
    free(raw);
    if (done < 0) points_free(ring);
    return done;
}

static void copy_run(const points *ring, points_block *to, uint32_t place, const points_block *from, uint32_t first,
                     uint32_t last) {
    memcpy(points_marks(ring, to) + place, points_marks(ring, from) + first, (last - first) * sizeof(uint64_t));
    memcpy(rests_of(ring, to) + place, rests_of(ring, from) + first, (last - first) * sizeof(uint16_t));
}

/* Fill the buckets of `to` from those of `from`, after `hashes` were added (step 1) or removed (step -1). Between two
 * of the hashes, all buckets move by the same number. */
static void carry_buckets(const points *ring, points_block *to, const points_block *from, const uint64_t *hashes,
                          uint32_t count, uint32_t step) {
    uint32_t *buckets = points_buckets(to);
    const uint32_t *before = points_buckets(from);
    uint32_t b = 0;
    for (uint32_t i = 0; i <= count; i++) {
        const uint32_t end = i < count ? points_bucket_of(ring, hashes[i]) + 1u : points_buckets_each(ring);
        const uint32_t moved = step * i;
        for (; b < end; b++) buckets[b] = before[b] + moved;
    }
}

static inline uint64_t hash_at(const points *ring, const points_block *block, uint32_t place) {
    return (points_marks(ring, block)[place] & ~(uint64_t)0xffff) | rests_of(ring, block)[place];
}

static points_block *merged(const points *ring, const points_block *base, const uint64_t *hashes, uint32_t count,
                            uint16_t owner, const uint16_t *ranks) {
    points_block *block = new_block(ring, base->count + count);
    uint32_t copied = 0, written = 0;
    if (!block) return NULL;
    for (uint32_t i = 0; i <= count; i++) {
        uint32_t end = base->count;
        if (i < count) {
            end = points_find(ring, base, hashes[i]);
            while (end < base->count && hash_at(ring, base, end) == hashes[i] &&
                   ranks[(uint16_t)points_marks(ring, base)[end]] <= ranks[owner])
                end++;
            if (end < copied) end = copied;
        }
        copy_run(ring, block, written, base, copied, end);
        written += end - copied;
        copied = end;
        if (i < count) {
            points_marks(ring, block)[written] = mark_of(hashes[i], owner);
            rests_of(ring, block)[written++] = (uint16_t)hashes[i];
        }
    }
    carry_buckets(ring, block, base, hashes, count, 1u);
    return block;
}

static points_block *without(const points *ring, const points_block *base, const uint64_t *hashes, uint32_t count,
                             uint16_t owner) {
    points_block *block = new_block(ring, base->count - count);
    uint32_t copied = 0, written = 0;
    if (!block) return NULL;
    for (uint32_t i = 0; i <= count; i++) {
        uint32_t end = base->count;
        if (i < count) {
            end = points_find(ring, base, hashes[i]);
            if (end < copied) end = copied; /* one of two equal points of this owner was skipped already */
            while ((uint16_t)points_marks(ring, base)[end] != owner) end++;
        }
        copy_run(ring, block, written, base, copied, end);
        written += end - copied;
        copied = end + 1;
    }
    carry_buckets(ring, block, base, hashes, count, (uint32_t)-1);
    return block;
}

/* Update the padding of the blocks before `number`, where searches find the owner of the first point from that block
 * on. */
static int lead_to(points *ring, uint32_t number) {
    const uint32_t last = points_blocks(ring) - 1;
    uint32_t at = number;
    while (!ring->blocks[at]->count && at != ((number - 1) & last)) at = (at + 1) & last;
    const uint16_t owner = ring->blocks[at]->count ? first_owner(ring, ring->blocks[at]) : 0;
    at = number;
    do {
        at = (at - 1) & last;
        points_block *block = ring->blocks[at];
        if (pad_owner(ring, block) != owner) {
            if (__atomic_load_n(&block->references, __ATOMIC_ACQUIRE) != 1) { /* other rings share the block */
                points_block *own = new_block(ring, block->count);
                if (!own) return -1;
                memcpy(own + 1, block + 1, block_bytes(ring, block->count) - sizeof *block);
                release(block);
                ring->blocks[at] = block = own;
            }
            pad(ring, block, owner);
        }
    } while (!ring->blocks[at]->count && at != number);
    return 0;
}

static int change(points *ring, const points *base, const uint64_t *hashes, uint32_t count, uint16_t owner,
                  const uint16_t *ranks) {
    const uint32_t blocks = points_blocks(base);
    *ring = *base;
    ring->count = ranks ? base->count + count : base->count - count;
    ring->blocks = (points_block **)malloc(blocks * sizeof *ring->blocks);
    if (!ring->blocks) return -1;
    for (uint32_t b = 0; b < blocks; b++) ring->blocks[b] = retain(base->blocks[b]);
    for (uint32_t i = 0, end; i < count; i = end) {
        const uint32_t number = points_block_of(ring, hashes[i]);
        for (end = i + 1; end < count && points_block_of(ring, hashes[end]) == number;) end++;
        const points_block *old = base->blocks[number];
        points_block *block = ranks ? merged(ring, old, hashes + i, end - i, owner, ranks)
                                    : without(ring, old, hashes + i, end - i, owner);
        if (!block) return -1;
        pad(ring, block, pad_owner(ring, old));
        release(ring->blocks[number]);
        ring->blocks[number] = block;
    }
    for (uint32_t i = 0; i < count; i++) {
        const uint32_t number = points_block_of(ring, hashes[i]);
        if (i && points_block_of(ring, hashes[i - 1]) == number) continue;
        if (lead_to(ring, number) < 0) return -1;
    }
    return finish(ring);
}

int points_merge(points *ring, const points *base, const uint64_t *hashes, uint32_t count, uint16_t owner,
                 const uint16_t *ranks) {
    if (change(ring, base, hashes, count, owner, ranks) == 0) return 0;
    points_free(ring);
    return -1;
}

int points_drop(points *ring, const points *base, const uint64_t *hashes, uint32_t count, uint16_t owner) {
    if (change(ring, base, hashes, count, owner, NULL) == 0) return 0;
    points_free(ring);
    return -1;
}

void points_find_many(const points *ring, const uint64_t *hashes, int32_t *out, size_t n) {
    for (size_t start = 0; start < n; start += POINTS_BATCH) {
        const size_t size = n - start < POINTS_BATCH ? n - start : POINTS_BATCH;
        const uint64_t *h = hashes + start;
        const points_block *block[POINTS_BATCH];
        uint32_t place[POINTS_BATCH];
        if (ring->marks) {
            for (size_t i = 0; i < size; i++) __builtin_prefetch(ring->buckets + (h[i] >> ring->shift));
            for (size_t i = 0; i < size; i++) {
                place[i] = ring->buckets[h[i] >> ring->shift];
                __builtin_prefetch(ring->marks + place[i]);
            }
            for (size_t i = 0; i < size; i++)
                out[start + i] = (uint16_t)ring->marks[points_scan(ring->marks, &ring->count, place[i], h[i])];
            continue;
        }
        for (size_t i = 0; i < size; i++) {
            block[i] = ring->blocks[points_block_of(ring, h[i])];
            __builtin_prefetch(points_buckets(block[i]) + points_bucket_of(ring, h[i]));
        }
        for (size_t i = 0; i < size; i++)
            __builtin_prefetch(points_marks(ring, block[i]) + points_buckets(block[i])[points_bucket_of(ring, h[i])]);
        for (size_t i = 0; i < size; i++)
            out[start + i] = (uint16_t)points_marks(ring, block[i])[points_find(ring, block[i], h[i])];
    }
}

void points_arcs(const points *ring, uint64_t *arcs) {
    points_cursor cursor;
    uint64_t before = 0;
    uint16_t first = 0;
    if (!ring->count) return;
    /* The arc of the first point begins behind the last one, so it is completed after the loop. */
    points_first(ring, &cursor);
    first = points_at_owner(&cursor);
    for (; !points_at_end(&cursor); points_next(&cursor)) {
        const uint64_t h = points_at_hash(&cursor);
        arcs[points_at_owner(&cursor)] += h - before;
        before = h;
    }
    arcs[first] -= before;
}
