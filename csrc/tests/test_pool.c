/* Blocks never overlap, sweeps free pages and harm no block, and other threads may return blocks at any time. */
#include "../system.h"

#include "../pool.h"

#define CHECK(condition) \
    do { \
        if (!(condition)) { \
            fprintf(stderr, "%s:%d: %s\n", __FILE__, __LINE__, #condition); \
            exit(1); \
        } \
    } while (0)

enum { BLOCKS = 4000 };

static uint8_t *taken[BLOCKS];
static uint32_t sizes[BLOCKS];

static uint32_t next_random(void) {
    static uint64_t state = 1;
    state = state * 6364136223846793005u + 1442695040888963407u;
    return (uint32_t)(state >> 33);
}

static void take(pool *blocks, uint32_t i, uint32_t size) {
    CHECK((taken[i] = pool_take(blocks, sizes[i] = size)) != NULL && (uintptr_t)taken[i] % 8 == 0);
    memset(taken[i], (int)(i % 255 + 1), size);
}

static void check_content(uint32_t i) {
    CHECK(taken[i][0] == i % 255 + 1 && memcmp(taken[i], taken[i] + 1, sizes[i] - 1) == 0);
}

static void sweep(pool *blocks) {
    pool_begin_sweep(blocks);
    while (pool_sweep(blocks)) {}
}

static void every_size_wastes_little(void) {
    pool *blocks = pool_new();
    for (uint32_t size = 48; size <= POOL_BLOCK_MAX; size++) {
        void *block = pool_take(blocks, size), *other = pool_take(blocks, size);
        CHECK(pool_block_bytes(block) >= size && pool_block_bytes(block) <= size + 7 + size / 32);
        CHECK((uint8_t *)other - (uint8_t *)block == pool_block_bytes(block));
        pool_free(blocks, block);
        pool_free(blocks, other);
    }
    CHECK(pool_measure(blocks).slabs == 1 && pool_measure(blocks).used == 0);
    pool_close(blocks);
}

static void blocks_keep_their_content(void) {
    static const uint32_t usual[] = {9, 164, 1008, 4160, POOL_BLOCK_MAX};
    pool *blocks = pool_new();
    for (uint32_t step = 0; step < 60000; step++) {
        uint32_t i = next_random() % BLOCKS;
        if (taken[i]) {
            check_content(i);
            if (step % 5) pool_free(blocks, taken[i]);
            else pool_return(taken[i]);
            taken[i] = NULL;
        } else if (step / 10000 % 2 == 0 || next_random() % 8 == 0) {
            take(blocks, i, usual[next_random() % 5]);
        }
        pool_collect(blocks, step % 2);
        if (step % 1000 == 0) pool_begin_sweep(blocks);
        if (step % 7 == 0) pool_sweep(blocks);
        if (step % 3000 == 0) pool_begin_draining(blocks, 0);
        if (step % 3000 == 500) pool_end_draining(blocks);
    }
    for (uint32_t i = 0; i < BLOCKS; i++) {
        if (!taken[i]) continue;
        check_content(i);
        pool_free(blocks, taken[i]);
    }
    CHECK(!pool_collect(blocks, BLOCKS));
    sweep(blocks);
    CHECK(pool_measure(blocks).slabs == 0 && pool_measure(blocks).used == 0);
    pool_close(blocks);
}

static void sweep_frees_the_pages_between_blocks(void) {
    pool *blocks = pool_new();
    for (uint32_t i = 0; i < BLOCKS; i++) take(blocks, i, 4160);
    for (uint32_t i = 0; i < BLOCKS; i++)
        if (i % 50) pool_free(blocks, taken[i]);
    CHECK(pool_lasting_surplus(blocks) == 0);
    CHECK(pool_lasting_surplus(blocks) == pool_measure(blocks).surplus && pool_measure(blocks).surplus > 15 << 20);
    uint64_t before = system_resident_bytes();
    sweep(blocks);
    CHECK(!SYSTEM_LINUX || system_resident_bytes() < before - (8 << 20));
    CHECK(pool_begin_draining(blocks, 1 << 20));
    for (uint32_t i = 0; i < BLOCKS; i += 50) {
        check_content(i);
        uint8_t *old = taken[i];
        CHECK(pool_is_draining(old));
        take(blocks, i, 4160);
        CHECK(!pool_is_draining(taken[i]));
        pool_free(blocks, old);
    }
    pool_end_draining(blocks);
    sweep(blocks);
    CHECK(pool_measure(blocks).slabs == 1);
    for (uint32_t i = 0; i < BLOCKS; i += 50) pool_free(blocks, taken[i]);
    pool_close(blocks);
}

static void *return_half(void *first) {
    for (uint32_t i = *(uint32_t *)first; i < BLOCKS; i += 2) {
        check_content(i);
        pool_return(taken[i]);
    }
    return NULL;
}

static void blocks_outlive_their_pool(void) {
    for (uint32_t round = 0; round < 30; round++) {
        pool *blocks = pool_new(), *other = pool_new();
        pthread_t threads[2];
        uint32_t firsts[2] = {0, 1};
        for (uint32_t i = 0; i < BLOCKS; i++) take(i % 3 ? blocks : other, i, 100);
        CHECK(pool_merge(blocks, other) == 0 && pool_measure(blocks).used == BLOCKS * 104);
        pool_close(other);
        for (uint32_t i = 0; i < 2; i++) CHECK(pthread_create(&threads[i], NULL, return_half, &firsts[i]) == 0);
        for (uint32_t i = 0; i < 100 * round; i++) pool_collect(blocks, 10);
        pool_close(blocks);
        for (uint32_t i = 0; i < 2; i++) pthread_join(threads[i], NULL);
    }
}

int main(void) {
    every_size_wastes_little();
    blocks_keep_their_content();
    sweep_frees_the_pages_between_blocks();
    blocks_outlive_their_pool();
    return 0;
}
