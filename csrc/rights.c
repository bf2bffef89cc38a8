/* The access rules of rights.h. */
#include "rights.h"

enum { SHOWN_BYTES_MAX = 200 /* of a key in an explanation */ };

static int may_use(rights_check *check, int writes, view key) {
    if (identity_covers(check->client, writes, key)) return RIGHT_GRANTED;
    check->start = key;
    check->is_range = 0;
    return writes ? RIGHT_WRITE : RIGHT_READ;
}
static int may_use_range(rights_check *check, int writes, view start, view end) {
    if (identity_covers_span(check->client, writes, start, end)) return RIGHT_GRANTED;
    check->start = start;
    check->end = end;
    check->is_range = 1;
    return writes ? RIGHT_WRITE : RIGHT_READ;
}
static int may_use_session(const rights_check *check, uint64_t session) {
    return check->owns(check->context, check->client, session);
}

/* Rights are given to prefixes, so the right to a prefix covers all of its keys. */
static int of_move(rights_check *check, const command *request, const command_part *move) {
    move_route route;
    int right = RIGHT_GRANTED;
    for (uint32_t position = 0; !right && command_route_next(move, &position, &route);) {
        right = may_use(check, 1, route.source);
        if (!right) right = may_use(check, 1, route.target);
        if (!right && route.marker.length) right = may_use(check, 1, route.marker);
    }
    return right || request->session ? right : RIGHT_WRITER;
}

static int of_transaction(rights_check *check, const command *request) {
    command_part part;
    uint32_t position = 0;
    int right = RIGHT_GRANTED;
    for (uint32_t i = 0; i < request->compares && !right; i++) {
        if (!command_compare_next(request, &position, &part)) break;
        right = may_use(check, 0, part.key);
    }
    if (right) return right;
    for (position = 0; !right && command_part_next(request, &position, &part);) {
        switch (part.operation) {
        case OPERATION_GET: right = may_use(check, 0, part.key); break;
        case OPERATION_RANGE: right = may_use_range(check, 0, part.key, part.end); break;
        case OPERATION_DELETE_RANGE: right = may_use_range(check, 1, part.key, part.end); break;
        case OPERATION_DELETE: right = may_use(check, 1, part.key); break;
        case OPERATION_MOVE: right = of_move(check, request, &part); break;
        default:
            right = may_use(check, 1, part.key);
            if (!right && !request->session) right = RIGHT_WRITER;
        }
    }
    return right;
}

int rights_of_command(rights_check *check, const command *request) {
    int right = RIGHT_GRANTED;
    if (check->client->is_operator) return RIGHT_GRANTED;
    if (request->session) right = may_use_session(check, request->session);
    if (!right && (request->flags & COMMAND_FENCED)) right = may_use(check, 1, request->fence_name);
    if (right) return right;
    switch (request->operation) {
    case OPERATION_DELETE: return may_use(check, 1, request->key);
    case OPERATION_PUT:
    case OPERATION_COMPARE_AND_SET:
    case OPERATION_INCREMENT:
    case OPERATION_TAKE: /* the keys of its buckets begin with its own, and rights are given to prefixes */
        right = may_use(check, 1, request->key);
        return right || request->session ? right : RIGHT_WRITER;
    case OPERATION_DELETE_RANGE: return may_use_range(check, 1, request->key, request->end);
    case OPERATION_TRANSACTION: return of_transaction(check, request);
    case OPERATION_SESSION_OPEN: return identity_owns(check->client, request->label) ? RIGHT_GRANTED : RIGHT_LABEL;
    case OPERATION_SESSION_END: return may_use_session(check, request->target);
    case OPERATION_ACQUIRE: return may_use(check, 1, request->name);
    case OPERATION_RELEASE:
    case OPERATION_CANCEL:
    case OPERATION_HOLDER_VALUE: return RIGHT_GRANTED; /* the session is the client's own, as checked above */
    default: return RIGHT_OPERATOR;
    }
}

int rights_of_query(rights_check *check, const void *body, size_t length) {
    query request;
    if (check->client->is_operator || request_query(body, length, &request)) return RIGHT_GRANTED;
    switch (request.what) {
    case QUERY_KEY:
    case QUERY_PERMIT: return may_use(check, 0, request.start);
    case QUERY_KEYS:
        for (view key; request_next_key(&request.keys, &key);) {
            const int right = may_use(check, 0, key);
            if (right != RIGHT_GRANTED) return right;
        }
        return RIGHT_GRANTED;
    case QUERY_EXPIRIES:
    case QUERY_PERMIT_NAMES:
    case QUERY_RANGE:
    case QUERY_COUNT: return may_use_range(check, 0, request.start, request.end);
    case QUERY_BACKUP:
    case QUERY_DIGEST:
    case QUERY_CLIENTS: return RIGHT_OPERATOR;
    default: return may_use_session(check, request.session);
    }
}

int rights_of_watch(rights_check *check, const void *body, size_t length) {
    watch_request request;
    if (check->client->is_operator || request_watch(body, length, &request)) return RIGHT_GRANTED;
    return may_use_range(check, 0, request.start, request.end);
}

int rights_of_await(rights_check *check, const void *body, size_t length) {
    await_request request;
    if (check->client->is_operator || request_await(body, length, &request)) return RIGHT_GRANTED;
    return may_use_session(check, request.session);
}

int rights_of_renewal(rights_check *check, const void *body, size_t length) {
    const uint8_t *bytes = (const uint8_t *)body;
    if (check->client->is_operator || length < 2 || length != 2 + 8 * (size_t)load_le16(bytes)) return RIGHT_GRANTED;
    for (size_t i = 0; i < load_le16(bytes); i++) {
        int right = may_use_session(check, load_le64(bytes + 2 + 8 * i));
        if (right) return right;
    }
    return RIGHT_GRANTED;
}

/* The functions below append to a text. They return 0, or another number if out of memory. */
static int put(sink *out, const char *text) { return sink_put(out, text, strlen(text)); }

/* Append bytes as one word for a shell, in printable ASCII. */
static int put_quoted(sink *out, view text) {
    static const char digits[] = "0123456789abcdef";
    uint32_t length = text.length < SHOWN_BYTES_MAX ? text.length : SHOWN_BYTES_MAX;
    int is_plain = 1;
    for (uint32_t i = 0; i < length; i++)
        is_plain &= text.bytes[i] >= ' ' && text.bytes[i] <= '~' && text.bytes[i] != '\'';
    if (put(out, is_plain ? "'" : "$'")) return -1;
    for (uint32_t i = 0; i < length; i++) {
        uint8_t byte = text.bytes[i];
        const char escaped[] = {'\\', 'x', digits[byte >> 4], digits[byte & 15], 0};
        int is_special = !is_plain && (byte == '\'' || byte == '\\');
        if (byte < ' ' || byte > '~' ? put(out, escaped) : (is_special && sink_u8(out, '\\')) || sink_u8(out, byte))
            return -1;
    }
    return put(out, "'");
}

static int put_range(sink *out, view start, view end, view prefix) {
    if (!start.length && !end.length) return put(out, "all keys");
    if (prefix.length == start.length) return put(out, "keys that begin with ") || put_quoted(out, start);
    if (put(out, "keys from ") || put_quoted(out, start)) return -1;
    return end.length ? put(out, " to ") || put_quoted(out, end) : put(out, " to the last one");
}

/* Append the command that makes a grant with the rights of the client and one more. */
static int put_command(sink *out, const identity *client, const char *option, view prefix) {
    if (put(out, "; create one that does: quorate secret grant ") || put_quoted(out, client->name) ||
        put(out, " --secret cluster.key"))
        return -1;
    for (uint32_t i = 0; i < client->prefixes; i++)
        if (put(out, client->prefix[i].writes ? " --write " : " --read ") ||
            put_quoted(out, client->prefix[i].prefix))
            return -1;
    return put(out, option) || put_quoted(out, prefix) || put(out, " -o new.key");
}

static int put_reason(sink *out, const rights_check *check, int right) {
    const identity *client = check->client;
    view start = check->start, prefix;
    switch (right) {
    case RIGHT_READ:
    case RIGHT_WRITE:
        if (start.length > SHOWN_BYTES_MAX) start.length = SHOWN_BYTES_MAX;
        prefix = check->is_range ? identity_span_prefix(start, check->end) : start;
        return put(out, right == RIGHT_READ ? " does not allow reading " : " does not allow writing or locking ") ||
               (check->is_range ? put_range(out, start, check->end, prefix) : put_quoted(out, start)) ||
               put_command(out, client, right == RIGHT_READ ? " --read " : " --write ", prefix);
    case RIGHT_OPERATOR:
        return put(out, " does not allow this, which needs the rights of an operator; create one that does: quorate "
                        "secret grant ") ||
               put_quoted(out, client->name) || put(out, " --secret cluster.key --operator -o new.key");
    case RIGHT_SESSION: return put(out, " does not allow using a session that belongs to another client; open another one");
    case RIGHT_WRITER: return put(out, " stores data only within a session, for which the data counts; open one first");
    case RIGHT_LABEL:
        return put(out, " needs sessions whose label begins with the name of the grant and '@'; change the label");
    default: return put(out, " uses a session that this node does not know yet; try again");
    }
}

int rights_explain(const rights_check *check, int right, sink *out) {
    return put(out, "grant ") || put_quoted(out, check->client->name) || put_reason(out, check, right) ? -1 : 0;
}
