/* The cost of a ring point for three ways to number it: hashing the node's name with the number as the seed; with SplitMix64 of
 * the number as the seed, as the ring does; and hashing the text "name-number", as most libraries do.
 *
 *     gcc -O3 -Icsrc bench/placement/point_names.c csrc/points.c csrc/xxh3.c -o build/point_names && build/point_names */
#include "points.h"
#include "xxh3.h"

#include <stdio.h>
#include <time.h>

enum { COUNT = 160000, ROUNDS = 21 };

static const char NAME[] = "node-0001";
static uint64_t hashes[COUNT];

static void by_number(void) {
    for (uint32_t i = 0; i < COUNT; i++) hashes[i] = xxh3_64(NAME, sizeof NAME - 1, i);
}

static void by_splitmix(void) { points_generate(hashes, NAME, sizeof NAME - 1, 0, 0, COUNT); }

static void by_text(void) {
    char text[256]; /* large enough that compilers do not warn about the code for long inputs */
    for (uint32_t i = 0; i < COUNT; i++) {
        const int length = snprintf(text, sizeof text, "%s-%u", NAME, i);
        hashes[i] = xxh3_64(text, (size_t)length, 0);
    }
}

/* Return this thread's processor time per point in nanoseconds, from the fastest round. */
static double fastest(void (*generate)(void)) {
    double best = 1e9;
    for (int round = 0; round < ROUNDS; round++) {
        struct timespec begin, end;
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &begin);
        generate();
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &end);
        const double spent = (double)(end.tv_sec - begin.tv_sec) * 1e9 + (double)(end.tv_nsec - begin.tv_nsec);
        if (spent / COUNT < best) best = spent / COUNT;
    }
    return best;
}

int main(void) {
    const double number = fastest(by_number), splitmix = fastest(by_splitmix), text = fastest(by_text);
    printf("number %.2f ns, SplitMix64 %.2f ns, text %.1f ns a point: text costs %.0f times the second\n", number, splitmix,
           text, text / splitmix);
    return 0;
}
