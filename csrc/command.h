/* The binary form of the commands that the replicated store applies, and a bounded parser for it
 * (docs/internals/formats.md, Commands).
 *
 * Decoding performs every check that does not need the state of the store. A command that is accepted before it is
 * proposed is therefore never malformed when it is applied, and a malformed one gets the same answer on every node. A
 * decoded command points into the bytes from which it was decoded; they have to outlive it. The store gives the
 * operations their meaning; this file must not depend on it.
 *
 * All numbers are little-endian. A key, name, label or reason is a u16 length and its bytes, a value is a u32 length
 * and its bytes. The head has 24 bytes:
 *
 *      0 u8  version      1 u8 operation      2 u16 flags
 *      4 u32 window       number - low-water mark of the client; 0 if not numbered
 *      8 u64 session      0 if none
 *     16 u64 number       of this request in its session; 0 if not numbered
 *    [24 u64 fence token, name                 if COMMAND_FENCED]
 *        body
 *
 * The layout of the head is fixed, so that a client session can fill in session, number and window of any command. */
#ifndef QUORATE_COMMAND_H
#define QUORATE_COMMAND_H

#include "base.h"

#ifdef __cplusplus
extern "C" {
#endif

enum { COMMAND_VERSION = 1, COMMAND_HEAD = 24, NONCE_BYTES = 16 };

/* Version of the rules by which a store applies commands. A cluster moves from one version to the next by an entry in
 * its log (SET_VERSION), so that every node applies each entry by the same rules, also when it replays the log. It is
 * independent of COMMAND_VERSION, the version of the binary form.
 *
 *    1: release 0.1
 *    2: one entry grants a bounded number of waiters, and later entries continue; the cluster has an origin
 *    3: each client has limits, and the values of holders and waiters are checked against the size of the store
 *    4: a transaction may use the reserve of a full store
 *    5: keys may have a time to live
 *    6: an increment may give a new key a time to live, and keep that of an existing key
 *    7: every increment keeps the time to live of its key, or gives it one; conditions may compare numbers, and
 *       by <= and >=; revisions may be ahead of the log's indexes; tokens may be taken from buckets; a
 *       transaction may move the first keys of prefixes
 *
 * A cluster moves up to STORE_VERSION_AUTOMATIC by itself, and further only when a command needs it. A new cluster
 * begins with STORE_VERSION_FOUNDING. Every release that may be a member supports STORE_VERSION_COMMON. */
enum {
    STORE_VERSION = 7, STORE_VERSION_AUTOMATIC = 4, STORE_VERSION_TTL = 5, STORE_VERSION_KEPT_TTL = 6,
    STORE_VERSION_COUNTERS = 7, STORE_VERSION_FOUNDING = 7, STORE_VERSION_BUCKETS = 7, STORE_VERSION_COMMON = 6
};

/* Revisions stay below this, up to which every JSON parser is exact. */
#define REVISION_END (UINT64_C(1) << 53)

/* The longest time to live of a key, about 31 years. */
#define KEY_TTL_MAX_MS UINT64_C(1000000000000)
/* A cohort is the keys to which one entry gave the same time to live: u64 revision, u64 ttl_ms. */
enum { COHORT_BYTES = 16, EXPIRY_COHORTS_MAX = 1024 };

/* A take begins with its stamp, which the leader fills in (store/stamps.pxi). Fractions of tokens are millionths. The
 * bounds keep every sum of a bucket within 64 bits. */
enum { STAMP_BYTES = 32, TAKE_PARTS_MAX = 512, TAKE_COSTS_MAX = 256 };
#define MILLIONTHS UINT64_C(1000000)
#define TOKENS_MAX UINT64_C(1000000000000)

/* The bounds of one move (store/moves.pxi). */
enum { MOVE_KEYS_MAX = 256, MOVE_ROUTES_MAX = 256, MOVE_STAMP_BYTES_MAX = 4096 };

/* Milliseconds since 1970 at the end of the year 9999, the last that Python's datetime can show. */
#define COMMAND_TIME_MAX UINT64_C(253402300799999)

enum command_operation {
    OPERATION_REFUSED = 0,          /* never valid */
    OPERATION_PUT = 1,              /* key, value, [u64 ttl_ms] */
    OPERATION_DELETE = 2,           /* key */
    OPERATION_DELETE_RANGE = 3,     /* u32 limit, start, end (empty: to the last key) */
    OPERATION_COMPARE_AND_SET = 4,  /* u64 mod_revision (0: must not exist), key, value, [u64 ttl_ms] */
    OPERATION_INCREMENT = 5,        /* i64 by, key, [u64 ttl_ms] */
    OPERATION_TRANSACTION = 6,      /* u16 compares, u16 then, u16 else, and these */
    OPERATION_SESSION_OPEN = 7,     /* u64 now_ms, u32 ttl_ms, 16 bytes nonce, label */
    OPERATION_SESSION_END = 8,      /* u64 session, u8 reason */
    OPERATION_ACQUIRE = 9,          /* u64 now_ms, u64 acquisition, u32 capacity, u32 units, u8 kind, name, value */
    OPERATION_RELEASE = 10,         /* u64 acquisition */
    OPERATION_CANCEL = 11,          /* u64 acquisition */
    OPERATION_HOLDER_VALUE = 12,    /* u64 acquisition, value */
    OPERATION_FORCE_RELEASE = 13,   /* u64 now_ms, u64 token (0: every holder), name, reason */
    OPERATION_SET_LIMITS = 14,      /* u16 count, then u16 limit, u64 value each, limits ascending */
    OPERATION_SET_VERSION = 15,     /* u8 version; from 2 on also 16 bytes origin, or nothing */
    OPERATION_COMPACT_HISTORY = 16, /* u64 revision: watches cannot start before it any more */
    OPERATION_EXPIRE_KEYS = 17,     /* u16 count, then the cohorts; from store version 5 on */
    OPERATION_TAKE = 18,            /* stamp, u64 burst, refill, period_us, key, u16 count, the parts; from version 7 on */
    OPERATION_LAST = 18,
    /* Only inside a transaction. */
    OPERATION_GET = 32,   /* key */
    OPERATION_RANGE = 33, /* u32 limit, start, end */
    OPERATION_MOVE = 34,  /* u32 limit, stamp as a value, u16 count, the routes; from version 7 on */
};

enum command_flags {
    COMMAND_NUMBERED = 1, /* applied exactly once, in the order of the numbers */
    COMMAND_FENCED = 2,   /* only while the named permit has a holder of this token */
    COMMAND_OWNED = 4,    /* the written key belongs to the session and is deleted with it */
    COMMAND_TRY = 8,      /* an acquire that fails instead of waiting */
    COMMAND_RESERVE = 16, /* a transaction that may use the reserve of a full store; from store version 4 on */
    COMMAND_TTL = 32,     /* the written key has a time to live, or parts may have one; from store version 5 on */
    COMMAND_KEPT_TTL = 64, /* with COMMAND_TTL: that also holds for increments; from store version 6 on */
    COMMAND_NUMBERS = 128, /* a transaction that may have the conditions and the moves of store version 7 */
    COMMAND_FLAGS = 255
};

/* Who ends the key that a part of a transaction writes: its session, or its time to live. */
enum part_flags { PART_OWNED = 1, PART_TTL = 2 };

enum compare_target {
    COMPARE_VALUE = 0, COMPARE_MOD_REVISION = 1, COMPARE_CREATE_REVISION = 2, COMPARE_VERSION = 3, COMPARE_SESSION = 4,
    COMPARE_NUMBER = 5, /* the value as a decimal integer, with an i64; any other value refuses the transaction */
    COMPARE_DIGITS = 6, /* like COMPARE_VALUE with the digits of an i64, but a decimal integer is compared as a number */
    COMPARE_TARGETS = 7
}; /* for a key that does not exist, all numbers are 0 and no value is equal */
enum compare_relation {
    RELATION_EQUAL = 0, RELATION_NOT_EQUAL = 1, RELATION_LESS = 2, RELATION_GREATER = 3, RELATION_AT_MOST = 4,
    RELATION_AT_LEAST = 5, RELATIONS = 6
};

/* Return whether a transaction with such a condition needs COMMAND_NUMBERS. */
static inline int compare_needs_numbers(uint8_t target, uint8_t relation) {
    return target >= COMPARE_NUMBER || relation >= RELATION_AT_MOST;
}

enum permit_kind { PERMIT_MUTEX = 1, PERMIT_SEMAPHORE = 2, PERMIT_RWLOCK = 3, PERMIT_ELECTION = 4, PERMIT_KINDS = 5 };
enum { RWLOCK_CAPACITY = 0x7fffffff }; /* a reader takes one unit, a writer takes all of them */

enum session_end {
    END_GOODBYE = 1, END_EXPIRED = 2, END_PROCESS_EXIT = 3, END_FORCED = 4, END_REASONS = 5
};

/* Bytes that the view does not own, usually a part of the parser's input. */
typedef struct view {
    const uint8_t *bytes;
    uint32_t length;
} view;

typedef struct command {
    uint8_t version, operation, kind, reason, new_version;
    uint16_t flags, compares, thens, elses, limits;
    uint32_t window, limit, ttl_ms, capacity, units;
    uint64_t session, number, fence_token, token, revision, acquisition, target, now_ms, key_ttl_ms;
    uint64_t burst, refill, period_us; /* a bucket gains `refill` millionths of a token in each period */
    int64_t by;
    /* `label` is also the reason of a forced release, and `nonce` the origin of a cluster. */
    view fence_name, key, end, value, name, label, nonce, stamp;
    view body; /* the parts of a transaction or a take, the limits, or the cohorts */
} command;

/* One part of a transaction. */
typedef struct command_part {
    uint8_t operation, owned, target, relation;
    uint32_t limit;
    uint64_t operand, ttl_ms;
    int64_t by;
    view key, end, value; /* `value` is also the stamp of a move */
    view routes;
} command_part;

/* The prefixes between which a move takes keys, and a key that it deletes if the source is empty, or an empty name. */
typedef struct move_route {
    view source, target, marker;
} move_route;

/* What a take does to one bucket: u64 holder, sequence, kept, spent, spent_ago_us, wanted, u32 hold_ms, u8 resets, a key
 * that may be empty, u16 count, and a u64 for each cost. store/buckets.pxi explains them. */
typedef struct bucket_part {
    uint64_t holder, sequence, kept, spent, spent_ago_us, wanted;
    uint32_t hold_ms;
    uint8_t resets;
    view key, costs;
} bucket_part;

/* Decode a command of a version up to `known`. Returns NULL if it is valid, else a constant string that says what is
 * wrong. Sets `*newer` if the version is above `known`; nothing else can be said about such a command. */
const char *command_decode(const void *bytes, size_t length, uint8_t known, command *out, int *newer);

/* Decode a command that a client wants to propose. Returns NULL if it may be proposed, else a constant string that says
 * why not. This function is stricter than command_decode, whose result for an entry that is in the log may never
 * change: it also refuses well-formed commands that would harm every node once committed. */
const char *command_admit(const void *bytes, size_t length, command *out);

/* Return whether an encoded command may write a key with a time to live. */
static inline int command_has_ttl(const uint8_t *bytes, size_t length) {
    return length >= COMMAND_HEAD && (load_le16(bytes + 2) & COMMAND_TTL);
}

/* Return the store version that an encoded command needs for its times to live, or 0 if it has none. */
static inline uint8_t command_ttl_version(const uint8_t *bytes, size_t length) {
    if (!command_has_ttl(bytes, length)) return 0;
    return load_le16(bytes + 2) & COMMAND_KEPT_TTL ? STORE_VERSION_KEPT_TTL : STORE_VERSION_TTL;
}

/* Return whether an encoded command may have conditions or moves that need STORE_VERSION_COUNTERS. */
static inline int command_has_numbers(const uint8_t *bytes, size_t length) {
    return length >= COMMAND_HEAD && (load_le16(bytes + 2) & COMMAND_NUMBERS);
}

static inline int command_is_take(const uint8_t *bytes, size_t length) {
    return length >= COMMAND_HEAD && bytes[1] == OPERATION_TAKE;
}

/* Decode the next part of a decoded take. `*position` starts at 0. Returns 1 if `out` was filled in, and 0 at the end. */
int command_bucket_next(const command *request, uint32_t *position, bucket_part *out);

/* Decode the next route of a decoded move, in the same way. */
int command_route_next(const command_part *move, uint32_t *position, move_route *out);

/* Decode the next comparison, or the next operation (thens, then elses), of a decoded transaction. `*position` starts
 * at 0 for either. Returns 1 if `out` was filled in, and 0 behind the last operation. Call command_compare_next at most
 * transaction->compares times, because it does not recognize the last comparison. */
int command_compare_next(const command *transaction, uint32_t *position, command_part *out);
int command_part_next(const command *transaction, uint32_t *position, command_part *out);

/* Return whether an encoded command only frees memory or disk space, or is what a client needs before it can do so: the
 * opening of its session, or an empty transaction in place of a refused command. A leader whose disk is full still
 * accepts such commands. */
int command_frees(const uint8_t *bytes, size_t length);

/* Return how many comparisons and operations an encoded transaction claims to have, and 0 for any other bytes. */
static inline uint32_t command_parts(const uint8_t *bytes, size_t length) {
    size_t at = COMMAND_HEAD;
    if (length < at + 6 || bytes[1] != OPERATION_TRANSACTION) return 0;
    if (load_le16(bytes + 2) & COMMAND_FENCED) {
        if (length < at + 10) return 0;
        at += 10 + (size_t)load_le16(bytes + at + 8);
    }
    return length < at + 6 ? 0 : (uint32_t)load_le16(bytes + at) + load_le16(bytes + at + 2) + load_le16(bytes + at + 4);
}

/* Fill in session, number and window of an encoded command, and mark it as numbered. */
static inline void command_number(uint8_t *bytes, uint64_t session, uint64_t number, uint32_t window) {
    store_le16(bytes + 2, (uint16_t)(load_le16(bytes + 2) | COMMAND_NUMBERED));
    store_le32(bytes + 4, window);
    store_le64(bytes + 8, session);
    store_le64(bytes + 16, number);
}

#ifdef __cplusplus
}
#endif
#endif
