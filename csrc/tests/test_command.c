/* A truncated command and one with trailing bytes are refused, a newer version is recognized, and the rules of the head
 * are enforced. The check that a branch writes no key twice is compared with its definition. The operations themselves
 * are tested from Python, together with the store. */
#include "../command.h"

#include <stdio.h>
#include <stdlib.h>

#define CHECK(condition) \
    do { \
        if (!(condition)) { \
            fprintf(stderr, "%s:%d: %s\n", __FILE__, __LINE__, #condition); \
            exit(1); \
        } \
    } while (0)

static size_t put(uint8_t *out, uint16_t flags, uint64_t session) {
    memset(out, 0, COMMAND_HEAD);
    out[0] = 1;
    out[1] = OPERATION_PUT;
    store_le16(out + 2, flags);
    store_le64(out + 8, session);
    store_le16(out + 24, 3);
    memcpy(out + 26, "key", 3);
    store_le32(out + 29, 5);
    memcpy(out + 33, "value", 5);
    return 38;
}

static size_t transaction(uint8_t *out, const char *first, const char *second) {
    memset(out, 0, COMMAND_HEAD);
    out[0] = 1;
    out[1] = OPERATION_TRANSACTION;
    store_le16(out + 24, 0);
    store_le16(out + 26, 2);
    store_le16(out + 28, 0);
    size_t at = 30;
    for (int i = 0; i < 2; i++) {
        const char *key = i ? second : first;
        out[at++] = OPERATION_DELETE;
        out[at++] = 0;
        store_le16(out + at, (uint16_t)strlen(key));
        memcpy(out + at + 2, key, strlen(key));
        at += 2 + strlen(key);
    }
    return at;
}

static size_t session_open(uint8_t *out, uint64_t now_ms) {
    memset(out, 0, COMMAND_HEAD + 30);
    out[0] = 1;
    out[1] = OPERATION_SESSION_OPEN;
    store_le64(out + COMMAND_HEAD, now_ms);
    return COMMAND_HEAD + 30;
}

/* An operation whose keys are at most one byte long, so that they compare as numbers. 0 is the empty key. */
typedef struct small_part {
    uint8_t operation, start, end;
} small_part;

/* The rule of store version 1, by which every log was written. */
static int overlap(small_part a, small_part b) {
    int a_range = a.operation == OPERATION_DELETE_RANGE, b_range = b.operation == OPERATION_DELETE_RANGE;
    if (a.operation >= OPERATION_GET || b.operation >= OPERATION_GET) return 0;
    if (!a_range && !b_range) return a.start == b.start;
    if (!a_range) return b.start <= a.start && (!b.end || a.start < b.end);
    if (!b_range) return overlap(b, a);
    return (!a.end || b.start < a.end) && (!b.end || a.start < b.end);
}

static size_t small_key(uint8_t *out, uint8_t key) {
    store_le16(out, key != 0);
    out[2] = key;
    return key ? 3 : 2;
}

/* Compare the decoder with a check of all pairs, also if the last operation is cut short. */
static void check_branch(const small_part *parts, uint32_t count) {
    uint8_t bytes[COMMAND_HEAD + 7 + 12 * TRANSACTION_OPERATIONS_MAX] = {1, OPERATION_TRANSACTION};
    size_t length = COMMAND_HEAD + 6;
    uint32_t first_overlap = count;
    store_le16(bytes + COMMAND_HEAD + 2, (uint16_t)count);
    for (uint32_t i = 0; i < count; i++) {
        int is_range = parts[i].operation == OPERATION_DELETE_RANGE;
        bytes[length] = parts[i].operation;
        length += is_range ? 6 : 2;
        length += small_key(bytes + length, parts[i].start);
        if (is_range) length += small_key(bytes + length, parts[i].end);
        for (uint32_t j = 0; j < i && first_overlap == count; j++)
            if (overlap(parts[i], parts[j])) first_overlap = i;
    }
    command decoded;
    int newer;
    const char *wrong = command_decode(bytes, length, 1, &decoded, &newer);
    CHECK(first_overlap < count ? wrong && strstr(wrong, "twice") : !wrong);
    wrong = command_decode(bytes, length - 1, 1, &decoded, &newer);
    CHECK(wrong && strstr(wrong, first_overlap < count - 1 ? "twice" : "too early"));
}

/* Every branch of four operations over four keys, with open, empty and inverted ranges. */
static void test_short_branches(void) {
    small_part kinds[30] = {{OPERATION_GET, 2, 0}};
    uint32_t count = 1;
    for (uint8_t start = 0; start <= 4; start++) {
        if (start) kinds[count++] = (small_part){OPERATION_DELETE, start, 0};
        for (uint8_t end = 0; end <= 4; end++) kinds[count++] = (small_part){OPERATION_DELETE_RANGE, start, end};
    }
    CHECK(count == 30);
    for (uint32_t n = 0; n < 30 * 30 * 30 * 30; n++)
        check_branch((small_part[]){kinds[n % 30], kinds[n / 30 % 30], kinds[n / 900 % 30], kinds[n / 27000]}, 4);
}

/* The longest branch, with all 255 keys in many orders, and one more operation at each place. */
static void test_longest_branches(void) {
    small_part parts[TRANSACTION_OPERATIONS_MAX];
    for (uint32_t place = 0; place < 256; place++) {
        for (uint32_t i = 0; i < 256; i++) { /* an odd factor permutes the bytes, and puts 0 at `place` */
            uint8_t key = (uint8_t)((i - place) * (2 * place + 1));
            parts[i] = (small_part){OPERATION_DELETE, key, 0};
        }
        parts[place] = (small_part){OPERATION_DELETE_RANGE, 9, 9};
        check_branch(parts, 256);
        parts[place] = (small_part){OPERATION_DELETE, (uint8_t)(place | 1), 0};
        check_branch(parts, 256);
    }
}

int main(void) {
    test_short_branches();
    test_longest_branches();

    uint8_t bytes[128];
    command decoded;
    int newer;
    size_t length = put(bytes, 0, 0);
    CHECK(!command_decode(bytes, length, 1, &decoded, &newer));
    CHECK(decoded.key.length == 3 && !memcmp(decoded.key.bytes, "key", 3) && decoded.value.length == 5);
    for (size_t cut = 0; cut < length; cut++) {
        uint8_t *exact = malloc(cut + 1); /* so that a sanitizer sees a read beyond */
        CHECK(exact);
        memcpy(exact, bytes, cut);
        CHECK(command_decode(exact, cut, 1, &decoded, &newer) && !newer);
        free(exact);
    }
    CHECK(command_decode(bytes, length + 1, 1, &decoded, &newer));
    bytes[0] = 2;
    CHECK(command_decode(bytes, length, 1, &decoded, &newer) && newer);
    CHECK(!command_decode(bytes, length, 2, &decoded, &newer) && !newer && decoded.version == 2);
    bytes[0] = 0;
    CHECK(command_decode(bytes, length, 1, &decoded, &newer) && !newer);

    length = put(bytes, COMMAND_OWNED, 0); /* without an owner */
    CHECK(command_decode(bytes, length, 1, &decoded, &newer));
    length = put(bytes, COMMAND_OWNED, 5);
    CHECK(!command_decode(bytes, length, 1, &decoded, &newer));
    length = put(bytes, COMMAND_TRY, 5); /* not an acquire */
    CHECK(command_decode(bytes, length, 1, &decoded, &newer));
    length = put(bytes, 16, 5); /* unknown flag */
    CHECK(command_decode(bytes, length, 1, &decoded, &newer));
    length = put(bytes, COMMAND_NUMBERED, 5); /* no number */
    CHECK(command_decode(bytes, length, 1, &decoded, &newer));
    command_number(bytes, 5, 3, 4); /* a mark below 0 */
    CHECK(command_decode(bytes, length, 1, &decoded, &newer));
    command_number(bytes, 5, 3, 3);
    CHECK(!command_decode(bytes, length, 1, &decoded, &newer) && decoded.session == 5 && decoded.number == 3 &&
          decoded.window == 3);

    CHECK(!command_frees(bytes, length)); /* a put */
    bytes[1] = OPERATION_RELEASE;
    CHECK(command_frees(bytes, length) && !command_frees(bytes, COMMAND_HEAD - 1));

    /* Commands that are valid in the log and may not be proposed. */
    length = put(bytes, 0, 0);
    CHECK(!command_admit(bytes, length, &decoded));
    bytes[0] = 2;
    CHECK(command_admit(bytes, length, &decoded));
    bytes[0] = 1;
    bytes[1] = OPERATION_SET_VERSION;
    bytes[COMMAND_HEAD] = 1;
    CHECK(!command_admit(bytes, COMMAND_HEAD + 1, &decoded));
    bytes[COMMAND_HEAD] = 2;
    CHECK(command_admit(bytes, COMMAND_HEAD + 1, &decoded) &&
          !command_decode(bytes, COMMAND_HEAD + 1, 1, &decoded, &newer));
    length = session_open(bytes, COMMAND_TIME_MAX);
    CHECK(!command_admit(bytes, length, &decoded));
    length = session_open(bytes, COMMAND_TIME_MAX + 1);
    CHECK(command_admit(bytes, length, &decoded) && !command_decode(bytes, length, 1, &decoded, &newer));

    length = transaction(bytes, "a", "b");
    CHECK(!command_decode(bytes, length, 1, &decoded, &newer));
    CHECK(command_parts(bytes, length) == 2 && command_parts(bytes, COMMAND_HEAD + 5) == 0);
    length = transaction(bytes, "a", "a"); /* a key written twice */
    CHECK(command_decode(bytes, length, 1, &decoded, &newer));
    return 0;
}
