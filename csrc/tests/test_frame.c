/* Frames: encoded frames are decoded, truncated ones wait for more, every flipped bit is detected, and limits are
 * checked first. */
#include <stdio.h>
#include <stdlib.h>

#include "../crc32c.h"
#include "../frame.h"

#define CHECK(condition)                                                        \
    do {                                                                        \
        if (!(condition)) {                                                     \
            fprintf(stderr, "%s:%d: %s\n", __FILE__, __LINE__, #condition);     \
            exit(1);                                                            \
        }                                                                       \
    } while (0)

static size_t make(uint8_t *into, uint8_t kind, uint64_t group, const char *first, const char *second) {
    frame_part parts[2] = {{first, strlen(first)}, {second, strlen(second)}};
    CHECK(frame_encode(into, kind, group, parts, 2) == 0);
    memcpy(into + FRAME_HEADER, first, parts[0].length);
    memcpy(into + FRAME_HEADER + parts[0].length, second, parts[1].length);
    return FRAME_HEADER + parts[0].length + parts[1].length;
}

int main(void) {
    uint8_t bytes[256];
    frame decoded;
    size_t size, total = make(bytes, 7, 0x1122334455667788u, "hello ", "world");

    CHECK(frame_decode(bytes, total, 100, &decoded, &size) == FRAME_WHOLE);
    CHECK(size == total && decoded.kind == 7 && decoded.version == FRAME_VERSION &&
          decoded.group == 0x1122334455667788u);
    CHECK(decoded.length == 11 && memcmp(decoded.payload, "hello world", 11) == 0);
    /* The bytes behind the frame belong to the next one. */
    CHECK(frame_decode(bytes, sizeof bytes, 100, &decoded, &size) == FRAME_WHOLE && size == total);

    for (size_t cut = 0; cut < total; cut++) {
        CHECK(frame_decode(bytes, cut, 100, &decoded, &size) == FRAME_MORE);
        CHECK(size > cut && size <= total);
    }
    for (size_t bit = 0; bit < total * 8; bit++) {
        bytes[bit / 8] ^= (uint8_t)(1u << (bit % 8));
        frame_status status = frame_decode(bytes, total, 100, &decoded, &size);
        CHECK(status != FRAME_WHOLE);
        bytes[bit / 8] ^= (uint8_t)(1u << (bit % 8));
    }
    CHECK(frame_decode(bytes, total, 100, &decoded, &size) == FRAME_WHOLE);

    /* With its own check, a damaged header is refused before any of the payload has arrived. */
    frame_check_header(bytes);
    for (size_t bit = 0; bit < FRAME_HEADER * 8; bit++) {
        bytes[bit / 8] ^= (uint8_t)(1u << (bit % 8));
        CHECK(frame_decode(bytes, FRAME_HEADER, UINT32_MAX, &decoded, &size) > FRAME_MORE);
        bytes[bit / 8] ^= (uint8_t)(1u << (bit % 8));
    }
    CHECK(frame_decode(bytes, FRAME_HEADER, 100, &decoded, &size) == FRAME_MORE && size == total);

    CHECK(frame_decode(bytes, total, 10, &decoded, &size) == FRAME_TOO_LARGE);
    CHECK(frame_decode(bytes, total, 11, &decoded, &size) == FRAME_WHOLE);
    CHECK(frame_decode((const uint8_t *)"GET / HTTP/1.1", 14, 100, &decoded, &size) == FRAME_OTHER_PROTOCOL);
    CHECK(frame_decode((const uint8_t *)"QX", 2, 100, &decoded, &size) == FRAME_OTHER_PROTOCOL);
    bytes[3] = FRAME_VERSION + 1;
    CHECK(frame_decode(bytes, 4, 100, &decoded, &size) == FRAME_NEWER);

    total = make(bytes, 1, 0, "", "");
    CHECK(total == FRAME_HEADER && frame_decode(bytes, total, 0, &decoded, &size) == FRAME_WHOLE);
    CHECK(decoded.length == 0 && decoded.payload == NULL && decoded.group == 0);

    frame_part huge = {NULL, (size_t)UINT32_MAX + 1};
    CHECK(frame_encode(bytes, 1, 0, &huge, 1) == -1);
    for (int status = FRAME_WHOLE; status <= FRAME_DAMAGED; status++) CHECK(frame_status_text((frame_status)status)[0]);
    return 0;
}
