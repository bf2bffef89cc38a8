"""How long ago each entry was written, at least. This is not part of the replicated state.

A *checkpoint* says that all entries up to an index had been committed by some time of this node's clock. An entry counts as
written at the first checkpoint that covers it. So a missing checkpoint makes an entry look younger, never older, and no key
expires early.

Unlike etcd's lease checkpoints, these belong to the log and not to a key, so their cost does not grow with the keys. They are
thinned out as they get older. About 2,000 of them cover the longest time to live.

Clocks of two nodes, or of two boots, cannot be compared. Checkpoints therefore travel as ages, and the time that they spend in a
message or a file is not counted. The caller passes the time.
"""

cdef enum:
    # An entry may look younger than it is by so many milliseconds, or by this part of its age if that is more.
    AGE_ERROR_MS = 20
    AGE_ERROR_DIVISOR = 50


cdef int thin_out(vector[Checkpoint] *ages, int64_t now_ms) except -1 nogil:
    """Remove each checkpoint whose neighbors are close enough to each other."""
    cdef Checkpoint *points = ages.data()
    cdef int64_t next_ms
    cdef size_t kept = 1
    cdef size_t i
    if ages.size() < 3:
        return 0
    for i in range(1, ages.size() - 1):
        next_ms = points[i + 1].second
        if next_ms - points[kept - 1].second > max(<int64_t> AGE_ERROR_MS, (now_ms - next_ms) // <int64_t> AGE_ERROR_DIVISOR):
            points[kept] = points[i]
            kept += 1
    points[kept] = ages.back()
    ages.resize(kept + 1)
    return 0


cdef int ages_record(vector[Checkpoint] *ages, uint64_t index, int64_t now_ms) except -1 nogil:
    cdef Checkpoint point
    cdef size_t size = ages.size()
    if size and index <= ages.back().first:
        return 0
    point.first = index
    point.second = now_ms
    if size > 1 and now_ms - ages[0][size - 2].second <= AGE_ERROR_MS:
        ages[0][size - 1] = point  # the usual case under load, which needs no pass over the others
        return 0
    ages.push_back(point)
    return thin_out(ages, now_ms)


cdef int64_t written_at(const vector[Checkpoint] *ages, uint64_t index, int64_t now_ms) noexcept nogil:
    """Return a time by which the committed entry with this index had been written."""
    cdef size_t low = 0
    cdef size_t high = ages.size()
    cdef size_t middle
    while low < high:
        middle = (low + high) // 2
        if ages[0][middle].first < index:
            low = middle + 1
        else:
            high = middle
    return ages[0][low].second if low < ages.size() else now_ms


cdef int ages_encode(const vector[Checkpoint] *ages, int64_t now_ms, vector[uint8_t] *out) except -1 nogil:
    cdef size_t start = out.size()
    cdef uint8_t *at
    cdef size_t i
    out.resize(start + ages.size() * CHECKPOINT_BYTES)
    for i in range(ages.size()):
        at = out.data() + start + i * CHECKPOINT_BYTES
        store_le64(at, ages[0][i].first)
        store_le64(at + 8, <uint64_t> max(now_ms - ages[0][i].second, <int64_t> 0))
    return 0


cdef int ages_merge(vector[Checkpoint] *ages, const uint8_t *encoded, size_t length, int64_t now_ms) except -1 nogil:
    cdef vector[Checkpoint] points = ages[0]
    cdef Checkpoint point
    cdef uint64_t previous = 0
    cdef size_t i
    for i in range(length // <size_t> CHECKPOINT_BYTES):
        point.first = load_le64(encoded + i * CHECKPOINT_BYTES)
        point.second = now_ms - <int64_t> min(load_le64(encoded + i * CHECKPOINT_BYTES + 8), <uint64_t> KEY_TTL_MAX_MS)
        if point.first <= previous:
            return 0
        previous = point.first
        if point.second < written_at(ages, point.first, now_ms):
            points.push_back(point)
    if points.size() == ages.size():
        return 0
    sort(points.begin(), points.end())
    ages.clear()
    for point in points:
        # A checkpoint is useless beside one that covers as much and is no later.
        while not ages.empty() and ages.back().second >= point.second:
            ages.pop_back()
        if ages.empty() or ages.back().first < point.first:
            ages.push_back(point)
    thin_out(ages, now_ms)
    return 1


cdef int read_expiries(
    const StoreState *store, const tree_version *version, view start, view end, uint32_t limit, const vector[Checkpoint] *ages,
    int64_t now_ms, sink *out
) noexcept nogil:
    cdef tree_cursor cursor
    cdef const item *row
    cdef int64_t ttl_ms, age_ms
    cdef uint32_t count = 0
    cdef size_t count_offset = out.length + 8
    if sink_u64(out, version.revision) < 0 or sink_u32(out, 0) < 0:
        return -1
    tree_seek(&cursor, version.roots[<int> KEYS], start.bytes, start.length)
    while count < limit:
        row = tree_at(&cursor)
        if row == NULL or (end.length and tree_compare(item_key(row), row.key_length, end.bytes, end.length) >= 0):
            break
        ttl_ms = age_ms = 0
        if item_has_ttl(row):
            ttl_ms = <int64_t> item_ttl_ms(row)
            age_ms = now_ms - written_at(ages, index_of_revision(store, item_ttl_since(row)), now_ms)
            age_ms = max(age_ms, <int64_t> 0)  # checkpoints are rounded up
        if put_row_name(out, row) < 0 or sink_u64(out, ttl_ms) < 0 or sink_u64(out, ttl_ms - min(age_ms, ttl_ms)) < 0:
            return -1
        count += 1
        tree_next(&cursor)
    store_le32(out.bytes + count_offset, count)
    return 0
