/* Histogram of durations, for quantiles with an error of at most 7 %. It takes 1.2 KiB and allocates nothing.
 *
 * Old values fade: when HISTOGRAM_WINDOW values have been counted, all counts are halved, so that the quantiles
 * describe the last few thousand values. `total`, `sum` and `octaves` never shrink. Buckets are eighths of an octave,
 * and small values are exact. Depends on base.h only, and reads no clock. */
#ifndef QUORATE_HISTOGRAM_H
#define QUORATE_HISTOGRAM_H

#include "base.h"

enum { HISTOGRAM_BUCKETS = 240, HISTOGRAM_WINDOW = 4096 };

typedef struct {
    uint64_t total, sum, most; /* count, sum and maximum of all values ever added */
    uint32_t counted;          /* sum of `counts`, at most HISTOGRAM_WINDOW */
    uint32_t counts[HISTOGRAM_BUCKETS];
    uint64_t octaves[HISTOGRAM_BUCKETS / 8]; /* all values ever added, for each eight buckets */
} histogram;

/* Return the bucket of a value. */
static inline uint32_t histogram_bucket(uint64_t value) {
    uint64_t bounded = value > UINT32_MAX ? UINT32_MAX : value;
    if (bounded < 8u) return (uint32_t)bounded;
    uint32_t octave = 63u - (uint32_t)__builtin_clzll(bounded);
    return (octave - 2u) * 8u + (uint32_t)((bounded >> (octave - 3u)) & 7u);
}

/* Return the middle of a bucket. */
static inline uint64_t histogram_value(uint32_t bucket) {
    if (bucket < 16u) return bucket;
    uint32_t octave = bucket / 8u + 2u;
    uint64_t width = (uint64_t)1 << (octave - 3u);
    return (8u + bucket % 8u) * width + width / 2u;
}

/* Count one value. */
static inline void histogram_add(histogram *times, uint64_t value) {
    times->total += 1u;
    times->sum += value;
    if (value > times->most) times->most = value;
    if (times->counted == HISTOGRAM_WINDOW) {
        times->counted = 0;
        for (uint32_t i = 0; i < HISTOGRAM_BUCKETS; i++) times->counted += times->counts[i] /= 2u;
    }
    times->counts[histogram_bucket(value)] += 1u;
    times->octaves[histogram_bucket(value) / 8u] += 1u;
    times->counted += 1u;
}

/* Return how many of all values ever added were below 2 to the `power`, which is from 3 to 31. */
static inline uint64_t histogram_below(const histogram *times, uint32_t power) {
    uint64_t count = 0;
    for (uint32_t i = 0; i + 2u < power; i++) count += times->octaves[i];
    return count;
}

/* Return the value that `thousandths` of the recent values do not exceed; 0 if there are none. */
static inline uint64_t histogram_quantile(const histogram *times, uint32_t thousandths) {
    uint64_t wanted = ((uint64_t)times->counted * thousandths + 999u) / 1000u, seen = 0;
    for (uint32_t i = 0; i < HISTOGRAM_BUCKETS; i++) {
        seen += times->counts[i];
        if (seen && seen >= wanted) return histogram_value(i);
    }
    return 0;
}

#endif
