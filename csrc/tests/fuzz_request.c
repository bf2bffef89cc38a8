/* Pass arbitrary bytes to each parser: all fields of an accepted body point into the input. */
#include "../request.h"

#include <stdlib.h>

static void inside(const uint8_t *bytes, size_t size, view range) {
    if (range.length && (range.bytes < bytes || range.bytes + range.length > bytes + size)) abort();
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    query asked;
    watch_request watched;
    await_request awaited;
    ask_frame ask;
    client_hello hello;
    if (request_query(data, size, &asked) == 0) {
        inside(data, size, asked.start);
        inside(data, size, asked.end);
        for (view key; request_next_key(&asked.keys, &key);) inside(data, size, key);
        if (asked.start.length > KEY_BYTES_MAX || asked.end.length > KEY_BYTES_MAX || asked.local > 1) abort();
    }
    if (request_watch(data, size, &watched) == 0) {
        inside(data, size, watched.start);
        inside(data, size, watched.end);
        if (watched.spaces == 0 || watched.spaces > WATCH_SPACES_ALL) abort();
    }
    if (request_await(data, size, &awaited) == 0 && size != 16 && size != 24) abort();
    if (request_ask(data, size, &ask) == 0) {
        inside(data, size, ask.body);
        if (ask.body.length + (size_t)ASK_HEAD != size) abort();
    }
    if (request_hello(data, size, &hello) == 0) {
        inside(data, size, hello.label);
        if (hello.cluster < data || hello.nonce + CLIENT_NONCE > data + size) abort();
    }
    return 0;
}
