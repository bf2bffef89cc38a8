/* Parse arbitrary bytes as a command: no read beyond the input, and the parts of every accepted command can be
 * iterated. */
#include "../command.h"

#include <stdlib.h>

static void inside(view range, const uint8_t *data, size_t size) {
    if (range.length && (range.bytes < data || range.bytes + range.length > data + size)) abort();
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    command decoded;
    command_part part;
    int newer;
    uint32_t at = 0, compares = 0, parts = 0;
    const char *wrong = command_decode(data, size, COMMAND_VERSION, &decoded, &newer);
    if (newer && !wrong) abort();
    uint32_t claimed = command_parts(data, size);
    if (wrong) return 0;
    if (claimed != (uint32_t)decoded.compares + decoded.thens + decoded.elses) abort();
    inside(decoded.key, data, size);
    inside(decoded.end, data, size);
    inside(decoded.value, data, size);
    inside(decoded.name, data, size);
    inside(decoded.label, data, size);
    inside(decoded.nonce, data, size);
    inside(decoded.fence_name, data, size);
    inside(decoded.body, data, size);
    if (decoded.key_ttl_ms && (!command_has_ttl(data, size) || decoded.key_ttl_ms > KEY_TTL_MAX_MS)) abort();
    if (decoded.operation == OPERATION_TRANSACTION) {
        while (compares < decoded.compares && command_compare_next(&decoded, &at, &part)) {
            if (compare_needs_numbers(part.target, part.relation) && !command_has_numbers(data, size)) abort();
            compares++;
        }
        if (compares != decoded.compares) abort();
        at = 0;
        while (command_part_next(&decoded, &at, &part)) {
            inside(part.key, data, size);
            inside(part.end, data, size);
            inside(part.value, data, size);
            if (part.ttl_ms && (!command_has_ttl(data, size) || part.owned || part.ttl_ms > KEY_TTL_MAX_MS)) abort();
            move_route route;
            uint32_t route_at = 0, routes = 0;
            for (; command_route_next(&part, &route_at, &route); routes++) {
                inside(route.source, data, size);
                inside(route.target, data, size);
                inside(route.marker, data, size);
            }
            if (route_at != part.routes.length || routes > MOVE_ROUTES_MAX) abort();
            if (routes && (!command_has_numbers(data, size) || part.limit > MOVE_KEYS_MAX)) abort();
            parts++;
        }
        if (parts != (uint32_t)decoded.thens + decoded.elses || at != decoded.body.length) abort();
    }
    if (command_is_take(data, size)) {
        bucket_part bucket;
        if (decoded.stamp.bytes != data + COMMAND_HEAD || !decoded.refill || !decoded.period_us) abort();
        inside(decoded.stamp, data, size);
        while (command_bucket_next(&decoded, &at, &bucket)) {
            inside(bucket.key, data, size);
            inside(bucket.costs, data, size);
            if (decoded.key.length + 1 + bucket.key.length > KEY_BYTES_MAX) abort();
            parts++;
        }
        if (!parts || parts > TAKE_PARTS_MAX || at != decoded.body.length) abort();
    }
    if (decoded.operation != OPERATION_SESSION_OPEN && decoded.operation != OPERATION_SESSION_END) {
        uint8_t *copy = malloc(size);
        if (!copy) return 0;
        memcpy(copy, data, size);
        command_number(copy, 7, 9, 2);
        if (command_decode(copy, size, COMMAND_VERSION, &decoded, &newer) || decoded.session != 7 ||
            decoded.number != 9 || decoded.window != 2)
            abort();
        free(copy);
    }
    return 0;
}
