/* The parser of command.h. */
#include "command.h"

/* The unread input. Every take_ function checks the length first. After an error, `wrong` stays set and all later calls
 * return zeros or empty views. */
typedef struct reader {
    const uint8_t *at;
    size_t left;
    const char *wrong;
} reader;

static const uint8_t *take(reader *input, size_t length) {
    static const uint8_t nothing[STAMP_BYTES];
    if (QUORATE_UNLIKELY(input->wrong || input->left < length)) {
        if (!input->wrong) input->wrong = "the command ends too early";
        return nothing; /* only for fixed lengths, all of which are at most STAMP_BYTES */
    }
    const uint8_t *from = input->at;
    input->at += length;
    input->left -= length;
    return from;
}

static uint8_t take_u8(reader *input) { return *take(input, 1); }
static uint16_t take_u16(reader *input) { return load_le16(take(input, 2)); }
static uint32_t take_u32(reader *input) { return load_le32(take(input, 4)); }
static uint64_t take_u64(reader *input) { return load_le64(take(input, 8)); }

static view take_bytes(reader *input, uint32_t length, uint32_t least, uint32_t most, const char *otherwise) {
    view out = {NULL, 0};
    if (input->wrong) return out;
    if (length < least || length > most) input->wrong = otherwise;
    else if (input->left < length) input->wrong = "the command ends too early";
    else {
        out.bytes = input->at;
        out.length = length;
        input->at += length;
        input->left -= length;
    }
    return out;
}

static view take_key(reader *input) {
    return take_bytes(input, take_u16(input), 1, KEY_BYTES_MAX, "a key has 1 to 4096 bytes");
}
static view take_end(reader *input) {
    return take_bytes(input, take_u16(input), 0, KEY_BYTES_MAX, "the end of a range has at most 4096 bytes");
}
static view take_value(reader *input) {
    return take_bytes(input, take_u32(input), 0, VALUE_BYTES_MAX, "a value has at most 8 MiB");
}
static view take_name(reader *input) {
    return take_bytes(input, take_u16(input), 1, PERMIT_NAME_MAX, "a name has 1 to 512 bytes");
}
static view take_label(reader *input) {
    return take_bytes(input, take_u16(input), 0, LABEL_BYTES_MAX, "a label or reason has at most 255 bytes");
}

static uint64_t take_ttl(reader *input) {
    uint64_t ttl_ms = take_u64(input);
    if (!input->wrong && (!ttl_ms || ttl_ms > KEY_TTL_MAX_MS)) input->wrong = "a key lives for 1 to 10^12 milliseconds";
    return ttl_ms;
}

static void take_range(reader *input, view *start, view *end, uint32_t *limit) {
    *limit = take_u32(input);
    /* An empty start means the first key. */
    *start = take_bytes(input, take_u16(input), 0, KEY_BYTES_MAX, "the start of a range has at most 4096 bytes");
    *end = take_end(input);
}

static void take_compare(reader *input, const command *transaction, command_part *out) {
    memset(out, 0, sizeof *out);
    out->target = take_u8(input);
    out->relation = take_u8(input);
    out->key = take_key(input);
    if (out->target >= COMPARE_TARGETS || out->relation >= RELATIONS ||
        (compare_needs_numbers(out->target, out->relation) && !(transaction->flags & COMMAND_NUMBERS))) {
        if (!input->wrong) input->wrong = "a comparison of an unknown kind";
    } else if (out->target == COMPARE_VALUE) {
        out->value = take_value(input);
    } else {
        out->operand = take_u64(input);
    }
}

static void take_route(reader *input, move_route *out) {
    out->source = take_key(input);
    out->target = take_key(input);
    out->marker = take_bytes(input, take_u16(input), 0, KEY_BYTES_MAX, "a marker has at most 4096 bytes");
}

static void take_move(reader *input, command_part *out) {
    out->limit = take_u32(input);
    out->value = take_bytes(input, take_u32(input), 0, MOVE_STAMP_BYTES_MAX, "a stamp has at most 4096 bytes");
    uint32_t count = take_u16(input);
    if (input->wrong) return;
    if (!out->limit || out->limit > MOVE_KEYS_MAX) input->wrong = "a move takes 1 to 256 keys";
    else if (!count || count > MOVE_ROUTES_MAX) input->wrong = "a move has 1 to 256 routes";
    out->routes.bytes = input->at;
    for (move_route route; count && !input->wrong; count--) take_route(input, &route);
    out->routes.length = (uint32_t)(input->at - out->routes.bytes);
}

static void take_part(reader *input, const command *transaction, command_part *out) {
    memset(out, 0, sizeof *out);
    out->operation = take_u8(input);
    uint8_t flags = take_u8(input);
    int may_have_ttl = (out->operation == OPERATION_PUT && (transaction->flags & COMMAND_TTL)) ||
                       (out->operation == OPERATION_INCREMENT && (transaction->flags & COMMAND_KEPT_TTL));
    int has_ttl = flags == PART_TTL && may_have_ttl;
    out->owned = flags == PART_OWNED && (out->operation == OPERATION_PUT || out->operation == OPERATION_INCREMENT);
    if (!input->wrong && flags && !out->owned && !has_ttl)
        input->wrong = "a part of a transaction with flags that it cannot have";
    switch (out->operation) {
    case OPERATION_PUT:
        out->key = take_key(input);
        out->value = take_value(input);
        if (has_ttl) out->ttl_ms = take_ttl(input);
        break;
    case OPERATION_GET:
    case OPERATION_DELETE: out->key = take_key(input); break;
    case OPERATION_INCREMENT:
        out->by = (int64_t)take_u64(input);
        out->key = take_key(input);
        if (has_ttl) out->ttl_ms = take_ttl(input);
        break;
    case OPERATION_RANGE:
    case OPERATION_DELETE_RANGE: take_range(input, &out->key, &out->end, &out->limit); break;
    case OPERATION_MOVE:
        if (transaction->flags & COMMAND_NUMBERS) {
            take_move(input, out);
            break;
        }
        [[fallthrough]];
    default:
        if (!input->wrong) input->wrong = "a part of a transaction of an unknown kind";
    }
}

static int view_compare(view a, view b) {
    uint32_t shorter = a.length < b.length ? a.length : b.length;
    int order = shorter ? memcmp(a.bytes, b.bytes, shorter) : 0;
    return order ? order : (a.length > b.length) - (a.length < b.length);
}

static int writes(const command_part *part) { return part->operation < OPERATION_GET; }

/* The keys that one operation writes: `start` alone, or a range. An empty `end` means up to the last key. */
typedef struct span {
    view start, end;
    int is_range;
} span;

/* Return whether two writes may touch the same key. `later` does not start before `earlier`. */
static int overlap(const span *earlier, const span *later) {
    if (later->is_range && later->end.length && view_compare(later->end, earlier->start) <= 0) return 0;
    if (!earlier->is_range) return view_compare(earlier->start, later->start) == 0;
    return !earlier->end.length || view_compare(later->start, earlier->end) < 0;
}

static int is_empty(const span *keys) {
    return keys->is_range && keys->end.length && view_compare(keys->end, keys->start) <= 0;
}

/* Put the index `last` into `order`, whose first `last` items are sorted by the starts of their spans. Comparing long
 * keys costs far more than moving indexes, so this is a binary insertion. Keys often come in order. */
static void insert_in_order(const span *spans, uint16_t *order, uint32_t last) {
    uint32_t low = 0, high = last;
    for (uint32_t probe = last - 1; low < high; probe = (low + high) / 2) {
        if (view_compare(spans[order[probe]].start, spans[last].start) <= 0) low = probe + 1;
        else high = probe;
    }
    memmove(order + low + 1, order + low, (last - low) * sizeof *order);
    order[low] = (uint16_t)last;
}

/* Decode one branch of a transaction and check that it writes no key twice. Every operation can then be judged by the
 * state before the transaction, which is applied completely or not at all. Moves are the exception, and come last.
 *
 * Replicas of all releases must give the same answer, which includes two details. An overlap is reported instead of an
 * error in a later operation. And an empty range counts as an overlap if it lies strictly inside another range. */
static void take_branch(reader *input, const command *transaction, uint32_t count) {
    span spans[TRANSACTION_OPERATIONS_MAX];
    uint16_t order[TRANSACTION_OPERATIONS_MAX];
    uint32_t written = 0;
    int has_moved = 0;
    for (uint32_t i = 0; i < count && !input->wrong; i++) {
        command_part part;
        take_part(input, transaction, &part);
        if (part.operation == OPERATION_MOVE) has_moved = 1;
        else if (has_moved && !input->wrong) input->wrong = "only a move can follow a move";
        if (input->wrong || !writes(&part)) continue;
        spans[written] = (span){part.key, part.end, part.operation == OPERATION_DELETE_RANGE};
        insert_in_order(spans, order, written++);
    }
    const span *earlier = NULL; /* the spans so far are disjoint, so the last one that has keys reaches furthest */
    for (uint32_t i = 0; i < written; i++) {
        const span *later = &spans[order[i]];
        if (earlier && overlap(earlier, later)) {
            input->wrong = "a branch of a transaction writes a key twice";
            return;
        }
        if (!is_empty(later)) earlier = later;
    }
}

static void take_transaction(reader *input, command *out) {
    out->compares = take_u16(input);
    out->thens = take_u16(input);
    out->elses = take_u16(input);
    out->body.bytes = input->at;
    if (out->compares > TRANSACTION_OPERATIONS_MAX || out->thens > TRANSACTION_OPERATIONS_MAX ||
        out->elses > TRANSACTION_OPERATIONS_MAX) {
        if (!input->wrong) input->wrong = "a transaction has at most 256 comparisons, and 256 operations a branch";
        return;
    }
    for (uint32_t i = 0; i < out->compares && !input->wrong; i++) {
        command_part part;
        take_compare(input, out, &part);
    }
    take_branch(input, out, out->thens);
    take_branch(input, out, out->elses);
    out->body.length = (uint32_t)(input->at - out->body.bytes);
}

static void take_acquire(reader *input, command *out) {
    out->now_ms = take_u64(input);
    out->acquisition = take_u64(input);
    out->capacity = take_u32(input);
    out->units = take_u32(input);
    out->kind = take_u8(input);
    out->name = take_name(input);
    out->value = take_bytes(input, take_u32(input), 0, HOLDER_VALUE_MAX, "a holder's value has at most 65,536 bytes");
    if (input->wrong) return;
    if (out->kind == 0 || out->kind >= PERMIT_KINDS) input->wrong = "a permit of an unknown kind";
    else if (out->units == 0 || out->units > out->capacity || out->capacity > RWLOCK_CAPACITY)
        input->wrong = "a permit is taken by at least one unit and at most its capacity";
    else if ((out->kind == PERMIT_MUTEX || out->kind == PERMIT_ELECTION) && out->capacity != 1)
        input->wrong = "a mutex or an election has a capacity of 1";
    else if (out->kind == PERMIT_RWLOCK && out->capacity != RWLOCK_CAPACITY)
        input->wrong = "a read-write lock has the fixed capacity RWLOCK_CAPACITY";
    else if (out->kind == PERMIT_RWLOCK && out->units != 1 && out->units != RWLOCK_CAPACITY)
        input->wrong = "a reader takes one unit, a writer all";
    else if (out->acquisition == 0) input->wrong = "an acquisition has a number above 0";
}

static void take_limits(reader *input, command *out) {
    uint32_t before = 0;
    out->limits = take_u16(input);
    out->body.bytes = input->at;
    if (!input->wrong && (out->limits == 0 || out->limits > 256)) input->wrong = "1 to 256 limits are set at once";
    for (uint32_t i = 0; i < out->limits && !input->wrong; i++) {
        uint32_t id = take_u16(input);
        take_u64(input);
        if (!input->wrong && id <= before) input->wrong = "limits are set in ascending order, each once";
        before = id;
    }
    out->body.length = (uint32_t)(input->at - out->body.bytes);
}

static void take_bucket(reader *input, const command *request, bucket_part *out) {
    out->holder = take_u64(input);
    out->sequence = take_u64(input);
    out->kept = take_u64(input);
    out->spent = take_u64(input);
    out->spent_ago_us = take_u64(input);
    out->wanted = take_u64(input);
    out->hold_ms = take_u32(input);
    out->resets = take_u8(input);
    out->key = take_bytes(input, take_u16(input), 0, KEY_BYTES_MAX - 1 - request->key.length,
                          "the key of a bucket has at most 4096 bytes");
    out->costs = take_bytes(input, (uint32_t)take_u16(input) * 8, 0, TAKE_COSTS_MAX * 8, "a part has at most 256 costs");
    if (!input->wrong && out->resets > 1) input->wrong = "a part of a take with flags that it cannot have";
}

static void take_buckets(reader *input, command *out) {
    out->stamp.bytes = take(input, STAMP_BYTES);
    out->stamp.length = STAMP_BYTES;
    out->burst = take_u64(input);
    out->refill = take_u64(input);
    out->period_us = take_u64(input);
    out->key = take_bytes(input, take_u16(input), 1, KEY_BYTES_MAX - 1, "the key of a limiter has 1 to 4095 bytes");
    uint32_t count = take_u16(input);
    out->body.bytes = input->at;
    if (input->wrong) return;
    if (!out->burst || out->burst > TOKENS_MAX) input->wrong = "a bucket holds 1 to 10^12 tokens";
    else if (!out->refill || !out->period_us) input->wrong = "a bucket has a refill and a period above 0";
    else if (!count || count > TAKE_PARTS_MAX) input->wrong = "a take has 1 to 512 parts";
    for (uint32_t i = 0; i < count && !input->wrong; i++) {
        bucket_part part;
        take_bucket(input, out, &part);
    }
    out->body.length = (uint32_t)(input->at - out->body.bytes);
}

static void take_body(reader *input, command *out) {
    switch (out->operation) {
    case OPERATION_PUT:
        out->key = take_key(input);
        out->value = take_value(input);
        if (out->flags & COMMAND_TTL) out->key_ttl_ms = take_ttl(input);
        break;
    case OPERATION_DELETE: out->key = take_key(input); break;
    case OPERATION_DELETE_RANGE: take_range(input, &out->key, &out->end, &out->limit); break;
    case OPERATION_COMPARE_AND_SET:
        out->revision = take_u64(input);
        out->key = take_key(input);
        out->value = take_value(input);
        if (out->flags & COMMAND_TTL) out->key_ttl_ms = take_ttl(input);
        break;
    case OPERATION_INCREMENT:
        out->by = (int64_t)take_u64(input);
        out->key = take_key(input);
        if (out->flags & COMMAND_TTL) out->key_ttl_ms = take_ttl(input);
        break;
    case OPERATION_TRANSACTION: take_transaction(input, out); break;
    case OPERATION_SESSION_OPEN:
        out->now_ms = take_u64(input);
        out->ttl_ms = take_u32(input);
        out->nonce.bytes = take(input, NONCE_BYTES);
        out->nonce.length = NONCE_BYTES;
        out->label = take_label(input);
        break;
    case OPERATION_SESSION_END:
        out->target = take_u64(input);
        out->reason = take_u8(input);
        if (!input->wrong && (!out->target || !out->reason || out->reason >= END_REASONS))
            input->wrong = "a session ends by its number, for a known reason";
        break;
    case OPERATION_ACQUIRE: take_acquire(input, out); break;
    case OPERATION_RELEASE:
    case OPERATION_CANCEL:
    case OPERATION_HOLDER_VALUE:
        out->acquisition = take_u64(input);
        if (!input->wrong && !out->acquisition) input->wrong = "an acquisition has a number above 0";
        if (out->operation == OPERATION_HOLDER_VALUE)
            out->value =
                take_bytes(input, take_u32(input), 0, HOLDER_VALUE_MAX, "a holder's value has at most 65,536 bytes");
        break;
    case OPERATION_FORCE_RELEASE:
        out->now_ms = take_u64(input);
        out->token = take_u64(input);
        out->name = take_name(input);
        out->label = take_label(input);
        break;
    case OPERATION_SET_LIMITS: take_limits(input, out); break;
    case OPERATION_SET_VERSION:
        out->new_version = take_u8(input);
        if (!input->wrong && !out->new_version) input->wrong = "a cluster version is at least 1";
        if (out->new_version >= 2 && input->left) {
            out->nonce.bytes = take(input, NONCE_BYTES);
            out->nonce.length = NONCE_BYTES;
        }
        /* A founding has this version in its head, so that a release that would ignore its clock stops instead. */
        if (out->version >= STORE_VERSION_FOUNDING) {
            out->revision = take_u64(input);
            if (!input->wrong && (out->new_version < STORE_VERSION_FOUNDING || out->revision >= REVISION_END))
                input->wrong = "a founding has store version 7 or later, and a clock below 2^53";
        }
        break;
    case OPERATION_COMPACT_HISTORY: out->revision = take_u64(input); break;
    case OPERATION_EXPIRE_KEYS:
        out->body = take_bytes(input, (uint32_t)take_u16(input) * COHORT_BYTES, COHORT_BYTES,
                               EXPIRY_COHORTS_MAX * COHORT_BYTES, "1 to 1024 cohorts of keys expire at once");
        break;
    case OPERATION_TAKE: take_buckets(input, out); break;
    default: input->wrong = "an unknown operation";
    }
}

static const char *check_head(const command *head) {
    uint8_t operation = head->operation;
    if (head->flags & ~COMMAND_FLAGS) return "unknown flags";
    if ((head->flags & (COMMAND_RESERVE | COMMAND_NUMBERS)) && operation != OPERATION_TRANSACTION)
        return "unknown flags";
    if (head->flags & COMMAND_KEPT_TTL) {
        if (!(head->flags & COMMAND_TTL) || (operation != OPERATION_INCREMENT && operation != OPERATION_TRANSACTION))
            return "unknown flags";
    } else if (head->flags & COMMAND_TTL) {
        if (operation != OPERATION_PUT && operation != OPERATION_COMPARE_AND_SET && operation != OPERATION_TRANSACTION)
            return "unknown flags";
    }
    if ((head->flags & COMMAND_TTL) && (head->flags & COMMAND_OWNED))
        return "a key with a time to live cannot belong to a session";
    if (head->flags & COMMAND_NUMBERED) {
        if (!head->session || !head->number || !head->window || head->window > head->number)
            return "a numbered command has a session, a number, and a window of 1 to the number";
        if (operation == OPERATION_SESSION_END) return "the end of a session is not numbered";
    } else if (head->number || head->window) {
        return "a command that is not numbered has neither number nor window";
    }
    if (operation == OPERATION_SESSION_OPEN && head->session) return "a session is not opened within a session";
    if ((head->flags & COMMAND_FENCED) && operation > OPERATION_TRANSACTION) return "only writes of keys can be fenced";
    if ((head->flags & COMMAND_OWNED) &&
        (!head->session ||
         (operation != OPERATION_PUT && operation != OPERATION_INCREMENT && operation != OPERATION_COMPARE_AND_SET)))
        return "only a write within a session can make a key the session's own";
    if ((head->flags & COMMAND_TRY) && operation != OPERATION_ACQUIRE) return "only an acquire can be a try";
    if (operation >= OPERATION_ACQUIRE && operation <= OPERATION_HOLDER_VALUE && !head->session)
        return "a permit is taken within a session";
    return NULL;
}

const char *command_decode(const void *bytes, size_t length, uint8_t known, command *out, int *newer) {
    reader input = {(const uint8_t *)bytes, length, NULL};
    *newer = 0;
    if (!length) return "the command is empty";
    memset(out, 0, sizeof *out);
    out->version = take_u8(&input);
    if (out->version > known) {
        *newer = 1;
        return "the command is of a newer version than this program knows";
    }
    if (!out->version) return "a command's version is at least 1";
    if (length > ENTRY_BYTES_MAX) return "the command is longer than an entry can be";
    if (length < COMMAND_HEAD) return "the command ends too early";
    out->operation = take_u8(&input);
    out->flags = take_u16(&input);
    out->window = take_u32(&input);
    out->session = take_u64(&input);
    out->number = take_u64(&input);
    input.wrong = check_head(out);
    if (!input.wrong && (out->flags & COMMAND_FENCED)) {
        out->fence_token = take_u64(&input);
        out->fence_name = take_name(&input);
    }
    if (!input.wrong) take_body(&input, out);
    if (!input.wrong && out->operation == OPERATION_TRANSACTION && !out->session) {
        command_part part;
        uint32_t position = 0;
        while (command_part_next(out, &position, &part))
            if (part.owned) return "only a write within a session can make a key the session's own";
    }
    if (!input.wrong && input.left) input.wrong = "bytes are left over behind the command";
    return input.wrong;
}

const char *command_admit(const void *bytes, size_t length, command *out) {
    int newer;
    const char *wrong = command_decode(bytes, length, COMMAND_VERSION, out, &newer);
    if (wrong) return wrong;
    if (out->operation == OPERATION_SET_VERSION && out->new_version > COMMAND_VERSION)
        return "the leader raises the store version by itself, once every member knows it";
    if (out->operation == OPERATION_EXPIRE_KEYS) return "only the leader decides that keys have expired";
    if (out->now_ms > COMMAND_TIME_MAX) return "the time is after the year 9999";
    return NULL;
}

int command_compare_next(const command *transaction, uint32_t *position, command_part *out) {
    reader input = {transaction->body.bytes + *position, transaction->body.length - *position, NULL};
    take_compare(&input, transaction, out);
    *position = transaction->body.length - (uint32_t)input.left;
    return input.wrong == NULL;
}

int command_part_next(const command *transaction, uint32_t *position, command_part *out) {
    if (*position == 0) /* the operations follow the comparisons */
        for (uint32_t i = 0; i < transaction->compares; i++)
            if (!command_compare_next(transaction, position, out)) return 0;
    if (*position >= transaction->body.length) return 0;
    reader input = {transaction->body.bytes + *position, transaction->body.length - *position, NULL};
    take_part(&input, transaction, out);
    *position = transaction->body.length - (uint32_t)input.left;
    return input.wrong == NULL;
}

int command_bucket_next(const command *request, uint32_t *position, bucket_part *out) {
    if (*position >= request->body.length) return 0;
    reader input = {request->body.bytes + *position, request->body.length - *position, NULL};
    take_bucket(&input, request, out);
    *position = request->body.length - (uint32_t)input.left;
    return input.wrong == NULL;
}

int command_route_next(const command_part *move, uint32_t *position, move_route *out) {
    if (*position >= move->routes.length) return 0;
    reader input = {move->routes.bytes + *position, move->routes.length - *position, NULL};
    take_route(&input, out);
    *position = move->routes.length - (uint32_t)input.left;
    return input.wrong == NULL;
}

static int transaction_frees(const uint8_t *bytes, size_t length) {
    command transaction;
    command_part part;
    uint32_t position = 0;
    int newer, deletes = 0;
    if (command_decode(bytes, length, COMMAND_VERSION, &transaction, &newer) != NULL) return 0;
    while (command_part_next(&transaction, &position, &part)) {
        if (part.operation == OPERATION_DELETE || part.operation == OPERATION_DELETE_RANGE) deletes = 1;
        else if (part.operation != OPERATION_GET && part.operation != OPERATION_RANGE) return 0;
    }
    return deletes || transaction.body.length == 0;
}

int command_frees(const uint8_t *bytes, size_t length) {
    if (length < COMMAND_HEAD) return 0;
    switch (bytes[1]) {
    case OPERATION_DELETE:
    case OPERATION_DELETE_RANGE:
    case OPERATION_SESSION_OPEN:
    case OPERATION_SESSION_END:
    case OPERATION_RELEASE:
    case OPERATION_CANCEL:
    case OPERATION_FORCE_RELEASE:
    case OPERATION_EXPIRE_KEYS:
    case OPERATION_COMPACT_HISTORY: return 1;
    case OPERATION_TRANSACTION: return transaction_frees(bytes, length);
    default: return 0;
    }
}
