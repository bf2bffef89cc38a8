/* The parser of request.h. */
#include "request.h"

/* The unread input. `ok` becomes 0 at the first read beyond the end, and stays 0. */
typedef struct cursor {
    const uint8_t *at;
    size_t left;
    int ok;
} cursor;

static const uint8_t *take(cursor *input, size_t count) {
    if (!input->ok || input->left < count) {
        input->ok = 0;
        return NULL;
    }
    const uint8_t *bytes = input->at;
    input->at += count;
    input->left -= count;
    return bytes;
}

static uint8_t take_u8(cursor *input) {
    const uint8_t *bytes = take(input, 1);
    return bytes ? *bytes : 0;
}

static uint32_t take_u32(cursor *input) {
    const uint8_t *bytes = take(input, 4);
    return bytes ? load_le32(bytes) : 0;
}

static uint64_t take_u64(cursor *input) {
    const uint8_t *bytes = take(input, 8);
    return bytes ? load_le64(bytes) : 0;
}

/* Read a name of `least` to `most` bytes. */
static view take_name(cursor *input, uint32_t least, uint32_t most) {
    view out = {NULL, 0};
    const uint8_t *size = take(input, 2);
    if (!size) return out;
    out.length = load_le16(size);
    if (out.length < least || out.length > most) input->ok = 0;
    out.bytes = take(input, out.length);
    return out;
}

/* Return 0 if the input was valid and was read completely, else -1. */
static int ended(const cursor *input) { return input->ok && input->left == 0 ? 0 : -1; }

/* Read a count and so many keys, and return the bytes of the keys. */
static view take_keys(cursor *input) {
    const uint8_t *size = take(input, 2);
    const uint32_t count = size ? load_le16(size) : 0;
    const uint8_t *first = input->at;
    if (count == 0 || count > QUERY_KEYS_MAX) input->ok = 0;
    for (uint32_t i = 0; i < count && input->ok; i++) take_name(input, 0, KEY_BYTES_MAX);
    return (view){first, (uint32_t)(input->at - first)};
}

int request_next_key(view *keys, view *key) {
    cursor input = {keys->bytes, keys->length, 1};
    *key = take_name(&input, 0, KEY_BYTES_MAX);
    *keys = (view){input.at, (uint32_t)input.left};
    return input.ok;
}

int request_query(const void *bytes, size_t length, query *out) {
    cursor input = {bytes, length, 1};
    memset(out, 0, sizeof *out);
    out->local = take_u8(&input);
    out->min_revision = take_u64(&input);
    out->what = take_u8(&input);
    if (out->local > 1) return -1;
    switch (out->what) {
    case QUERY_KEY: out->start = take_name(&input, 0, KEY_BYTES_MAX); break;
    case QUERY_KEYS: out->keys = take_keys(&input); break;
    case QUERY_RANGE:
        out->limit = take_u32(&input);
        out->keys_only = take_u8(&input);
        out->bytes_most = take_u32(&input);
        if (out->keys_only > 1) return -1;
        /* fall through */
    case QUERY_COUNT:
        out->start = take_name(&input, 0, KEY_BYTES_MAX);
        out->end = take_name(&input, 0, KEY_BYTES_MAX);
        break;
    case QUERY_SESSION: out->session = take_u64(&input); break;
    case QUERY_ACQUISITION:
        out->session = take_u64(&input);
        out->acquisition = take_u64(&input);
        break;
    case QUERY_PERMIT:
        out->limit = take_u32(&input);
        out->start = take_name(&input, 0, PERMIT_NAME_MAX);
        break;
    case QUERY_CLIENTS: out->limit = take_u32(&input); break;
    case QUERY_BACKUP: out->offset = take_u64(&input); break;
    case QUERY_DIGEST: out->index = take_u64(&input); break;
    case QUERY_EXPIRIES:
    case QUERY_PERMIT_NAMES:
        out->limit = take_u32(&input);
        out->start = take_name(&input, 0, KEY_BYTES_MAX);
        out->end = take_name(&input, 0, KEY_BYTES_MAX);
        break;
    default: return -1;
    }
    return ended(&input);
}

int request_watch(const void *bytes, size_t length, watch_request *out) {
    cursor input = {bytes, length, 1};
    out->after = take_u64(&input);
    out->spaces = take_u32(&input);
    out->events_most = take_u32(&input);
    out->bytes_most = take_u32(&input);
    out->start = take_name(&input, 0, KEY_BYTES_MAX);
    out->end = take_name(&input, 0, KEY_BYTES_MAX);
    if (out->spaces == 0 || out->spaces > WATCH_SPACES_ALL) return -1;
    return ended(&input);
}

int request_await(const void *bytes, size_t length, await_request *out) {
    cursor input = {bytes, length, 1};
    out->session = take_u64(&input);
    out->acquisition = take_u64(&input);
    out->min_revision = input.left ? take_u64(&input) : 0;
    return ended(&input);
}

int request_ask(const void *bytes, size_t length, ask_frame *out) {
    cursor input = {bytes, length, 1};
    out->id = take_u64(&input);
    out->patience_ms = take_u32(&input);
    out->kind = take_u8(&input);
    out->body.bytes = input.at;
    out->body.length = (uint32_t)input.left;
    return input.ok && input.left <= UINT32_MAX ? 0 : -1;
}

int request_hello(const void *bytes, size_t length, client_hello *out) {
    cursor input = {bytes, length, 1};
    memset(out, 0, sizeof *out);
    out->version = take_u8(&input);
    if (input.ok && out->version > CLIENT_HELLO_VERSION) return 1;
    out->cluster = take(&input, CLUSTER_ID);
    out->nonce = take(&input, CLIENT_NONCE);
    out->process = take_u32(&input);
    out->started = take_u64(&input);
    out->label.length = take_u8(&input);
    out->label.bytes = take(&input, out->label.length);
    if (out->version == 0) return -1;
    return ended(&input);
}
