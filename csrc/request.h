/* The requests, other than commands, that a client sends to a node, and a bounded parser for them
 * (docs/internals/formats.md, Requests).
 *
 * A decoded request points into the bytes from which it was decoded. This file must not depend on connections or on the
 * store; rights.h decides whether a client may send a request. All numbers are little-endian; a name is a u16 length
 * and its bytes. */
#ifndef QUORATE_REQUEST_H
#define QUORATE_REQUEST_H

#include "base.h"
#include "command.h"

#ifdef __cplusplus
extern "C" {
#endif

enum query_what {
    QUERY_KEY = 1, /* key */
    /* U32 limit (0: none), u8 keys only, u32 bytes at most, start, end (empty: to the last key). */
    QUERY_RANGE = 2,
    QUERY_COUNT = 3,       /* start, end */
    QUERY_SESSION = 4,     /* u64 session */
    QUERY_ACQUISITION = 5, /* u64 session, u64 acquisition */
    QUERY_PERMIT = 6,      /* u32 limit, name */
    QUERY_CLIENTS = 7,     /* u32 limit: the clients that use most of what one client may use */
    QUERY_BACKUP = 8,      /* u64 offset: the next piece of a snapshot of the store; 0 begins one */
    /* U32 limit (0: none), start, end: the permits that have a holder or a waiter. */
    QUERY_PERMIT_NAMES = 9,
    QUERY_DIGEST = 10, /* u64 index: begins or continues the hash of the store at that index */
    /* U32 limit, start, end: when the first keys of the range expire. */
    QUERY_EXPIRIES = 11,
    QUERY_KEYS = 12 /* u16 count (1 to QUERY_KEYS_MAX), keys; answered like so many QUERY_KEY, at one revision */
};

enum { QUERY_KEYS_MAX = 10000 };

enum { WATCH_SPACES_ALL = 3, CLIENT_HELLO_VERSION = 1, CLIENT_NONCE = 16, CLUSTER_ID = 16, ASK_HEAD = 13 };

/* u8 consistency (0: linearizable, 1: local), u64 revision, u8 what (query_what), and the fields listed there. */
typedef struct query {
    uint64_t min_revision; /* the node answers a local query only after it has applied this revision */
    uint64_t session, acquisition, offset, index;
    view start, end; /* start also holds the key or the name */
    view keys;       /* of QUERY_KEYS: for request_next_key */
    uint32_t limit, bytes_most;
    uint8_t local, what, keys_only;
} query;

/* u64 after, u32 spaces, u32 maximum of events, u32 maximum of bytes, start, end. */
typedef struct watch_request {
    uint64_t after;
    uint32_t spaces, events_most, bytes_most;
    view start, end;
} watch_request;

/* u64 session, u64 acquisition, and optionally u64 revision, which the node must have applied. */
typedef struct await_request {
    uint64_t session, acquisition, min_revision;
} await_request;

/* u64 id, u32 timeout in milliseconds, u8 kind, body. */
typedef struct ask_frame {
    uint64_t id;
    uint32_t patience_ms;
    uint8_t kind;
    view body;
} ask_frame;

/* u8 version, 16 bytes cluster (0: any), 16 bytes nonce, u32 process id, u64 process birth (process.h; 0: unknown), u8
 * length and label. */
typedef struct client_hello {
    uint8_t version;
    const uint8_t *cluster, *nonce;
    uint32_t process;
    uint64_t started;
    view label;
} client_hello;

/* Decode one body. Each function returns 0, or -1 if the bytes are not exactly one such body; `out` must not be used
 * then. */
int request_query(const void *bytes, size_t length, query *out);
int request_watch(const void *bytes, size_t length, watch_request *out);
int request_await(const void *bytes, size_t length, await_request *out);
int request_ask(const void *bytes, size_t length, ask_frame *out);

/* Take the first key from the `keys` of a decoded query. Returns 0 if there is none left. */
int request_next_key(view *keys, view *key);

/* Decode the first message of a client. Returns 0, or -1 if the bytes are not one, or 1 if its version is newer; only
 * out->version is then valid. */
int request_hello(const void *bytes, size_t length, client_hello *out);

#ifdef __cplusplus
}
#endif
#endif
