"""The token buckets of rate limiters, and the operation that takes tokens from them. Part of store version 7.

A bucket is stored as its *debt*: the tokens that it lacks. So a full bucket needs no row, and other figures apply to it at once.

A process may hold tokens in advance. Such a *holding* stays in the bucket and takes up its room, but nobody else can take it. Its
tokens become debt when the process reports them as spent, or all of them when the holding expires. Tokens thus leave the bucket
no earlier than they were spent, and a bucket that is charged late is never fuller than one that is charged on time.

Each part of a take is about one bucket and one holder. In this order, it

1. reports that `spent` tokens of the holding were spent, at least `spent_ago_us` ago, keeps `kept`, and returns the rest,
2. forgives the debt if it `resets`,
3. takes the `costs` of waiting hits, up to the first one that does not fit, and
4. raises the holding toward `wanted`, and lets it expire after `hold_ms`.

A part states what its holder has, and not what has changed, so it is also right after a lost answer. A part that another one has
overtaken is recognized by its `sequence`, and ignored.

Both kinds of rows are ordinary keys, which expire when their buckets are full. Times are microseconds of the limiter's own clock,
which the stamps of leaders advance (`stamps.pxi`). It may lose time, but never gains any.

    KEY          the clock: u64 now, when all buckets are full; leadership and now_us of the last stamp
    KEY/BUCKET   u64 debt in millionths, its time, refill, period_us; for each holding u64 expiry, holder, sequence, tokens
    result       for each part: u8 the limit that refused it, u16 costs taken, u64 tokens held, u64 millionths that are left
"""

cdef enum:
    CLOCK_BYTES = 32
    BUCKET_HEAD = 32
    HOLDING_BYTES = 32
    HOLDINGS_MAX = 256
    HELD_DIVISOR = 4  # all holdings together are at most this part of the burst


cdef extern from *:
    """
    /* a * b / c, rounded down, and at most 2^62. Floating point could differ between the members. */
    static inline uint64_t scaled(uint64_t a, uint64_t b, uint64_t c) {
        unsigned __int128 quotient = (unsigned __int128)a * b / c;
        return quotient >> 62 ? UINT64_C(1) << 62 : (uint64_t)quotient;
    }
    static inline bool is_faster(uint64_t refill, uint64_t period, uint64_t other_refill, uint64_t other_period) {
        return (unsigned __int128)refill * other_period > (unsigned __int128)other_refill * period;
    }
    """
    uint64_t scaled(uint64_t a, uint64_t b, uint64_t c) noexcept nogil
    bint is_faster(uint64_t refill, uint64_t period, uint64_t other_refill, uint64_t other_period) noexcept nogil


cdef struct LimiterClock:
    uint64_t now
    uint64_t full_at  # when all buckets will be full
    uint64_t since    # the revision at which the clock began; older buckets were full by then
    bint is_needed    # this entry has written a bucket


cdef struct Holding:
    uint64_t expiry
    uint64_t holder
    uint64_t sequence
    uint64_t tokens


cdef struct Bucket:
    uint64_t debt  # in millionths
    uint64_t at    # the time of the debt
    uint64_t refill
    uint64_t period_us
    uint32_t count
    Holding holdings[HOLDINGS_MAX]  # by their expiry


cdef inline uint64_t minus(uint64_t number, uint64_t less) noexcept nogil:
    return number - min(number, less)


# The clock


cdef LimiterClock read_clock(const StoreState *store, const item *row, const uint8_t *stamp) noexcept nogil:
    """Return the time of a take."""
    cdef LimiterClock clock = LimiterClock(0, 0, store.writing, False)
    cdef const uint8_t *value
    if row == NULL or row.value_length != CLOCK_BYTES:
        return clock
    value = item_value(row)
    clock.now, clock.full_at, clock.since = load_le64(value), load_le64(value + 8), row.create_revision
    if load_le64(stamp) == load_le64(value + 16):
        clock.now += minus(load_le64(stamp + 8), load_le64(value + 24))
    elif load_le64(stamp + 16) == row.mod_revision:
        clock.now += load_le64(stamp + 24)
    return clock


cdef inline Lifetime lifetime_until(const LimiterClock *clock, uint64_t until) noexcept nogil:
    return put_lifetime(min(minus(until, clock.now) // 1000 + 1, KEY_TTL_MAX_MS))


cdef int write_clock(StoreState *store, const command *cmd, const LimiterClock *clock) except -1 nogil:
    cdef tree_place at
    cdef uint8_t value[CLOCK_BYTES]
    store_le64(value, clock.now)
    store_le64(value + 8, clock.full_at)
    memcpy(value + 16, cmd.stamp.bytes, 16)
    forest_seek(store.trees, KEYS, cmd.key.bytes, cmd.key.length, &at)
    return apply_put(store, &at, cmd.key, value, CLOCK_BYTES, 0, lifetime_until(clock, clock.full_at))


# One bucket in memory


cdef void read_bucket(const item *row, const command *cmd, const LimiterClock *clock, Bucket *bucket) noexcept nogil:
    """Decode a row. A value that another program wrote is a full bucket."""
    cdef const uint8_t *value
    cdef uint32_t i
    bucket.debt, bucket.at, bucket.refill, bucket.period_us, bucket.count = 0, clock.now, cmd.refill, cmd.period_us, 0
    if row == NULL or row.mod_revision < clock.since or row.value_length % <uint32_t> HOLDING_BYTES:
        return
    if not BUCKET_HEAD <= row.value_length <= BUCKET_HEAD + HOLDINGS_MAX * HOLDING_BYTES:
        return
    value = item_value(row)
    bucket.debt, bucket.at = load_le64(value), load_le64(value + 8)
    # While figures change, the faster rate counts. A slow rate would take very long to repay the debt of a large burst.
    if load_le64(value + 24) and is_faster(load_le64(value + 16), load_le64(value + 24), cmd.refill, cmd.period_us):
        bucket.refill, bucket.period_us = load_le64(value + 16), load_le64(value + 24)
    bucket.count = (row.value_length - BUCKET_HEAD) // <uint32_t> HOLDING_BYTES
    for i in range(bucket.count):
        value = item_value(row) + <int> BUCKET_HEAD + i * HOLDING_BYTES
        bucket.holdings[i] = Holding(load_le64(value), load_le64(value + 8), load_le64(value + 16), load_le64(value + 24))


cdef uint32_t encode_bucket(const Bucket *bucket, uint8_t *value) noexcept nogil:
    cdef uint8_t *at
    cdef uint32_t i
    store_le64(value, bucket.debt)
    store_le64(value + 8, bucket.at)
    store_le64(value + 16, bucket.refill)
    store_le64(value + 24, bucket.period_us)
    for i in range(bucket.count):
        at = value + <int> BUCKET_HEAD + i * HOLDING_BYTES
        store_le64(at, bucket.holdings[i].expiry)
        store_le64(at + 8, bucket.holdings[i].holder)
        store_le64(at + 16, bucket.holdings[i].sequence)
        store_le64(at + 24, bucket.holdings[i].tokens)
    return BUCKET_HEAD + bucket.count * HOLDING_BYTES


cdef void add_holding(Bucket *bucket, Holding holding) noexcept nogil:
    cdef uint32_t i = bucket.count
    while i and bucket.holdings[i - 1].expiry > holding.expiry:
        bucket.holdings[i] = bucket.holdings[i - 1]
        i -= 1
    bucket.holdings[i] = holding
    bucket.count += 1


cdef void remove_holdings(Bucket *bucket, uint32_t first, uint32_t count) noexcept nogil:
    bucket.count -= count
    memmove(&bucket.holdings[0] + first, &bucket.holdings[0] + first + count, (bucket.count - first) * sizeof(Holding))


cdef uint64_t held_tokens(const Bucket *bucket) noexcept nogil:
    cdef uint64_t tokens = 0
    cdef uint32_t i
    for i in range(bucket.count):
        tokens += bucket.holdings[i].tokens
    return tokens


cdef inline void refill_until(Bucket *bucket, uint64_t time) noexcept nogil:
    if time > bucket.at:
        bucket.debt = minus(bucket.debt, scaled(time - bucket.at, bucket.refill, bucket.period_us))
        bucket.at = time


cdef void advance_bucket(Bucket *bucket, uint64_t now) noexcept nogil:
    """Refill a bucket, and charge each expired holding at the time of its expiry."""
    cdef uint32_t expired = 0
    while expired < bucket.count and bucket.holdings[expired].expiry <= now:
        refill_until(bucket, bucket.holdings[expired].expiry)
        bucket.debt += bucket.holdings[expired].tokens * MILLIONTHS
        expired += 1
    remove_holdings(bucket, 0, expired)
    refill_until(bucket, now)


cdef uint64_t settle_holding(Bucket *bucket, uint32_t position, const bucket_part *part, uint64_t now) noexcept nogil:
    """Replace a holding with one of its spent tokens, which expires when they were spent. Return the tokens that are kept."""
    cdef Holding holding = bucket.holdings[position]
    cdef uint64_t kept = min(part.kept, holding.tokens)
    holding.tokens = min(part.spent, holding.tokens - kept)
    holding.expiry = minus(now, part.spent_ago_us)
    remove_holdings(bucket, position, 1)
    add_holding(bucket, holding)
    return kept


cdef uint64_t lendable_tokens(const Bucket *bucket, uint64_t burst, uint64_t kept) noexcept nogil:
    """Return how many tokens a holder may add to those that it keeps. Even the only holder leaves room for another."""
    cdef uint64_t pool = burst // <uint64_t> HELD_DIVISOR
    cdef uint64_t share = max(pool // max(bucket.count + 1, <uint32_t> 2), <uint64_t> 1)
    return 0 if bucket.count == HOLDINGS_MAX else min(minus(share, kept), minus(pool, held_tokens(bucket) + kept))


# The operation


cdef int write_bucket(
    StoreState *store, const command *cmd, LimiterClock *clock, tree_place *at, view key, Bucket *bucket
) except -1 nogil:
    """Store a bucket until it is full. Return the limit that this would exceed, or 0."""
    cdef uint8_t value[BUCKET_HEAD + HOLDINGS_MAX * HOLDING_BYTES]
    cdef Growth growth = Growth(0, 0, 0, 0, False)
    cdef uint64_t lacking = bucket.debt + held_tokens(bucket) * MILLIONTHS
    cdef uint64_t full_at = bucket.holdings[bucket.count - 1].expiry if bucket.count else clock.now
    cdef uint32_t length, limit
    if not lacking:
        return 0 if at.found == NULL else delete_row(store, at, EVENT_DELETE)
    if lacking <= cmd.burst * MILLIONTHS:
        bucket.refill, bucket.period_us = cmd.refill, cmd.period_us
    full_at += scaled(lacking, bucket.period_us, bucket.refill) + 1
    length = encode_bucket(bucket, value)
    limit = check_put(store, at, key.length, length, 0, lifetime_until(clock, full_at), &growth)
    if limit:
        return limit
    clock.full_at, clock.is_needed = max(clock.full_at, full_at), True
    apply_put(store, at, key, value, length, 0, lifetime_until(clock, full_at))
    return 0


cdef int write_part_result(StoreState *store, uint8_t limit, uint16_t taken, uint64_t held, uint64_t left) except -1 nogil:
    if sink_u8(&store.body, limit) < 0 or sink_u16(&store.body, taken) < 0:
        no_memory()
    if sink_u64(&store.body, held) < 0 or sink_u64(&store.body, left) < 0:
        no_memory()
    return 0


cdef int take_from_bucket(
    StoreState *store, const command *cmd, const bucket_part *part, view key, LimiterClock *clock
) except -1 nogil:
    cdef tree_place at
    cdef Bucket bucket
    cdef uint64_t kept = 0
    cdef uint64_t left, cost, lent
    cdef uint32_t position = 0
    cdef uint16_t taken = 0
    cdef int limit = 0
    forest_seek(store.trees, KEYS, key.bytes, key.length, &at)
    read_bucket(at.found, cmd, clock, &bucket)
    while position < bucket.count and bucket.holdings[position].holder != part.holder:
        position += 1
    cdef bint was_holder = position < bucket.count
    if was_holder:
        if part.sequence <= bucket.holdings[position].sequence:
            return write_part_result(store, 0, 0, 0, 0)
        kept = settle_holding(&bucket, position, part, clock.now)
    advance_bucket(&bucket, clock.now)
    if part.resets:
        bucket.debt = 0
    left = minus(cmd.burst * MILLIONTHS, bucket.debt + (held_tokens(&bucket) + kept) * MILLIONTHS)
    while taken < part.costs.length // 8:
        cost = load_le64(part.costs.bytes + 8 * taken)
        if cost > left // MILLIONTHS:
            break
        left -= cost * MILLIONTHS
        bucket.debt += cost * MILLIONTHS
        taken += 1
    lent = min(minus(part.wanted, kept), lendable_tokens(&bucket, cmd.burst, kept), left // MILLIONTHS)
    if kept + lent:
        add_holding(&bucket, Holding(clock.now + <uint64_t> part.hold_ms * 1000, part.holder, part.sequence, kept + lent))
    if was_holder or part.resets or taken or lent:
        limit = write_bucket(store, cmd, clock, &at, key, &bucket)
    if limit:
        return write_part_result(store, limit, 0, 0, 0)
    return write_part_result(store, 0, taken, kept + lent, left - lent * MILLIONTHS)


cdef int buckets_take(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef tree_place at
    cdef Growth growth = Growth(0, 0, 0, 0, False)
    cdef LimiterClock clock
    cdef bucket_part part
    cdef uint8_t name[KEY_BYTES_MAX]
    cdef uint32_t position = 0
    if not load_le64(cmd.stamp.bytes):
        out.status = INVALID
        return 0
    forest_seek(store.trees, KEYS, cmd.key.bytes, cmd.key.length, &at)
    out.number = check_put(store, &at, cmd.key.length, CLOCK_BYTES, 0, put_lifetime(1), &growth)
    if out.number:
        out.status = LIMIT
        return 0
    clock = read_clock(store, at.found, cmd.stamp.bytes)
    memcpy(name, cmd.key.bytes, cmd.key.length)
    name[cmd.key.length] = c"/"
    while command_bucket_next(cmd, &position, &part):
        memcpy(&name[0] + cmd.key.length + 1, part.key.bytes, part.key.length)
        take_from_bucket(store, cmd, &part, view(&name[0], cmd.key.length + 1 + part.key.length), &clock)
    return write_clock(store, cmd, &clock) if clock.is_needed else 0
