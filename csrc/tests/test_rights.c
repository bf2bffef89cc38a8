/* The rights of a grant, for each kind of request. */
#undef NDEBUG
#include "../rights.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>

static identity client;
static rights_check check;

/* Session 7 belongs to the client, session 9 is not known yet, and all others belong to other clients. */
static int owner(void *context, const identity *peer, uint64_t session) {
    assert(context == &client && peer == &client);
    return session == 7 ? RIGHT_GRANTED : session == 9 ? RIGHT_LATER : RIGHT_SESSION;
}

static uint8_t bytes[512];
static size_t used;

static void head(uint8_t operation, uint16_t flags, uint64_t session) {
    memset(bytes, 0, sizeof bytes);
    bytes[0] = 1;
    bytes[1] = operation;
    store_le16(bytes + 2, flags);
    store_le64(bytes + 8, session);
    used = COMMAND_HEAD;
}

static void u8(uint8_t x) { bytes[used++] = x; }
static void u32(uint32_t x) {
    store_le32(bytes + used, x);
    used += 4;
}
static void u64(uint64_t x) {
    store_le64(bytes + used, x);
    used += 8;
}
static void name(const char *text) {
    store_le16(bytes + used, (uint16_t)strlen(text));
    memcpy(bytes + used + 2, text, strlen(text));
    used += 2 + strlen(text);
}

static int verdict(void) {
    command request;
    assert(command_admit(bytes, used, &request) == NULL);
    return rights_of_command(&check, &request);
}

static int put(const char *key, uint16_t flags, uint64_t session, const char *fence) {
    head(OPERATION_PUT, flags, session);
    if (fence) u64(3), name(fence);
    name(key);
    u32(0);
    return verdict();
}

static int acquire(const char *key, uint64_t session) {
    head(OPERATION_ACQUIRE, 0, session);
    u64(1), u64(1), u32(1), u32(1), u8(PERMIT_MUTEX), name(key), u32(0);
    return verdict();
}

static int take(const char *key, uint64_t session) {
    head(OPERATION_TAKE, 0, session);
    u64(0), u64(0), u64(0), u64(0), u64(1), u64(1), u64(1), name(key), u8(1), u8(0);
    u64(0), u64(0), u64(0), u64(0), u64(0), u64(0), u32(0), u8(0), name("bucket"), u8(0), u8(0);
    return verdict();
}

static int says(int right, const char *words) {
    sink out = {NULL, 0, 0};
    assert(rights_explain(&check, right, &out) == 0 && sink_u8(&out, 0) == 0);
    int found = strstr((const char *)out.bytes, words) != NULL;
    if (!found) printf("%s\n", (const char *)out.bytes);
    sink_free(&out);
    return found;
}

int main(void) {
    const char *text = "quorate1 0123abcd client a r=s/ w=a/";
    assert(identity_parse(text, strlen(text), &client) == 0);
    check.client = &client, check.owns = owner, check.context = &client;
    assert(put("a/1", 0, 7, NULL) == RIGHT_GRANTED && put("s/1", 0, 7, NULL) == RIGHT_WRITE &&
           put("b", 0, 7, NULL) == RIGHT_WRITE);
    assert(put("a/1", 0, 0, NULL) == RIGHT_WRITER && put("b", 0, 0, NULL) == RIGHT_WRITE);
    assert(put("a/1", COMMAND_OWNED, 7, NULL) == RIGHT_GRANTED && put("a/1", 0, 8, NULL) == RIGHT_SESSION);
    assert(put("a/1", 0, 9, NULL) == RIGHT_LATER);
    assert(put("a/1", COMMAND_FENCED, 7, "a/lock") == RIGHT_GRANTED &&
           put("a/1", COMMAND_FENCED, 7, "s/lock") == RIGHT_WRITE);
    assert(acquire("a/lock", 7) == RIGHT_GRANTED && acquire("s/lock", 7) == RIGHT_WRITE &&
           acquire("a/lock", 8) == RIGHT_SESSION);
    assert(take("a/", 7) == RIGHT_GRANTED && take("a", 7) == RIGHT_WRITE && take("a/", 0) == RIGHT_WRITER);

    head(OPERATION_RELEASE, 0, 7), u64(1);
    assert(verdict() == RIGHT_GRANTED);
    head(OPERATION_CANCEL, 0, 8), u64(1);
    assert(verdict() == RIGHT_SESSION);
    head(OPERATION_SESSION_END, 0, 0), u64(8), u8(END_GOODBYE);
    assert(verdict() == RIGHT_SESSION);
    head(OPERATION_SESSION_END, 0, 0), u64(7), u8(END_GOODBYE);
    assert(verdict() == RIGHT_GRANTED);
    for (int own = 0; own < 2; own++) {
        head(OPERATION_SESSION_OPEN, 0, 0), u64(1), u32(1000), used += NONCE_BYTES, name(own ? "a@host" : "host");
        assert(verdict() == (own ? RIGHT_GRANTED : RIGHT_LABEL));
    }
    head(OPERATION_FORCE_RELEASE, 0, 0), u64(1), u64(0), name("a/lock"), name("");
    assert(verdict() == RIGHT_OPERATOR);
    head(OPERATION_COMPACT_HISTORY, 0, 0), u64(1);
    assert(verdict() == RIGHT_OPERATOR);
    head(OPERATION_DELETE_RANGE, 0, 0), u32(0), name("a/"), name("a0");
    assert(verdict() == RIGHT_GRANTED);
    head(OPERATION_DELETE_RANGE, 0, 0), u32(0), name("a/"), name("");
    assert(verdict() == RIGHT_WRITE);

    /* Every part of a transaction is checked, in both branches. */
    static const char *const keys[][3] = {
        {"s/", "a/", "s/"}, {"b/", "a/", "s/"}, {"s/", "s/", "s/"}, {"s/", "a/", "b/"}, {"s/", "a/", "s/"}};
    static const int expected[] = {RIGHT_GRANTED, RIGHT_READ, RIGHT_WRITE, RIGHT_READ, RIGHT_WRITER};
    for (int i = 0; i < 5; i++) {
        head(OPERATION_TRANSACTION, 0, i < 4 ? 7 : 0);
        store_le16(bytes + used, 1), store_le16(bytes + used + 2, 1), store_le16(bytes + used + 4, 1), used += 6;
        u8(COMPARE_VERSION), u8(RELATION_EQUAL), name(keys[i][0]), u64(0);
        u8(OPERATION_PUT), u8(0), name(keys[i][1]), u32(0);
        u8(OPERATION_GET), u8(0), name(keys[i][2]);
        assert(verdict() == expected[i]);
    }

    /* A move writes the source, the target and the marker of each route. */
    static const char *const routes[][3] = {{"a/1", "a/2", "a/3"}, {"a/1", "a/2", ""},    {"s/", "a/2", ""},
                                            {"a/1", "a", ""},      {"a/1", "a/2", "s/1"}, {"a/1", "a/2", ""}};
    for (int i = 0; i < 6; i++) {
        head(OPERATION_TRANSACTION, COMMAND_NUMBERS, i < 5 ? 7 : 0);
        store_le16(bytes + used, 0), store_le16(bytes + used + 2, 1), store_le16(bytes + used + 4, 0), used += 6;
        u8(OPERATION_MOVE), u8(0), u32(1), u32(0), u8(2), u8(0), name("a/4"), name("a/5"), name("");
        name(routes[i][0]), name(routes[i][1]), name(routes[i][2]);
        assert(verdict() == (i < 2 ? RIGHT_GRANTED : i < 5 ? RIGHT_WRITE : RIGHT_WRITER));
    }

    used = 0, u8(1), u64(0), u8(QUERY_KEY), name("s/1");
    assert(rights_of_query(&check, bytes, used) == RIGHT_GRANTED);
    used = 0, u8(1), u64(0), u8(QUERY_KEY), name("b");
    assert(rights_of_query(&check, bytes, used) == RIGHT_READ);
    used = 0, u8(1), u64(0), u8(QUERY_COUNT), name("s/"), name("");
    assert(rights_of_query(&check, bytes, used) == RIGHT_READ);
    used = 0, u8(1), u64(0), u8(QUERY_SESSION), u64(8);
    assert(rights_of_query(&check, bytes, used) == RIGHT_SESSION);
    used = 0, u8(1), u64(0), u8(QUERY_CLIENTS), u32(9);
    assert(rights_of_query(&check, bytes, used) == RIGHT_OPERATOR);
    used = 0, u64(0), u32(1), u32(1), u32(1), name("s/"), name("s0");
    assert(rights_of_watch(&check, bytes, used) == RIGHT_GRANTED);
    used = 0, u64(0), u32(1), u32(1), u32(1), name("s/"), name("");
    assert(rights_of_watch(&check, bytes, used) == RIGHT_READ);
    used = 0, u64(8), u64(1);
    assert(rights_of_await(&check, bytes, used) == RIGHT_SESSION);
    store_le16(bytes, 2), used = 2, u64(7), u64(8);
    assert(rights_of_renewal(&check, bytes, used) == RIGHT_SESSION);
    store_le16(bytes, 1);
    assert(rights_of_renewal(&check, bytes, 10) == RIGHT_GRANTED);

    /* An explanation names what was refused, and the command that allows it, as text that a shell reads back. */
    assert(put("b/1", 0, 7, NULL) == RIGHT_WRITE);
    assert(says(RIGHT_WRITE, "grant 'a' does not allow writing or locking 'b/1'; create one that does: quorate secret grant "
                             "'a' --secret cluster.key --read 's/' --write 'a/' --write 'b/1' -o new.key"));
    assert(put("it's\\\x1b[2J\xff", 0, 7, NULL) == RIGHT_WRITE);
    assert(says(RIGHT_WRITE, "locking $'it\\'s\\\\\\x1b[2J\\xff'; create"));
    static const char *const ranges[][4] = {{"b/", "b0", "keys that begin with 'b/'; ", "--read 'b/' -o"},
                                            {"", "", "reading all keys; ", "--read '' -o"},
                                            {"b/x", "", "keys from 'b/x' to the last one; ", "--read '' -o"},
                                            {"b/x", "b/z", "keys from 'b/x' to 'b/z'; ", "--read 'b/' -o"},
                                            {"b\xff", "c", "keys that begin with $'b\\xff'; ", "--read $'b\\xff' -o"}};
    for (int i = 0; i < 5; i++) {
        used = 0, u8(1), u64(0), u8(QUERY_COUNT), name(ranges[i][0]), name(ranges[i][1]);
        assert(rights_of_query(&check, bytes, used) == RIGHT_READ);
        assert(says(RIGHT_READ, ranges[i][2]) && says(RIGHT_READ, ranges[i][3]));
    }
    assert(says(RIGHT_OPERATOR, "quorate secret grant 'a' --secret cluster.key --operator -o new.key"));
    for (int right = RIGHT_OPERATOR; right <= RIGHT_LATER; right++) assert(says(right, "grant 'a' "));
    return 0;
}
