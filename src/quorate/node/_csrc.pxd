"""The C functions that only the node uses, of ``csrc/`` and of the system. The headers describe them."""

from libc.stdint cimport int64_t, uint32_t, uint64_t, uint8_t

from quorate.engine._csrc cimport Identity
from quorate._csrc cimport sink
from quorate.storage._csrc cimport histogram
from quorate.store._csrc cimport command, forest, item, tree_node, view

cdef extern from "<time.h>" nogil:
    enum:
        CLOCK_THREAD_CPUTIME_ID

cdef extern from "histogram.h" nogil:
    uint64_t histogram_below(const histogram *times, uint32_t power)

cdef extern from "tree.h" nogil:
    void forest_discard(const forest *trees)

cdef extern from "tree_slice.h" nogil:
    const item *tree_slice_end(const tree_node *root, const void *key, uint32_t length)


cdef extern from "request.h" nogil:
    enum:
        CLUSTER_ID
        CLIENT_NONCE
        QUERY_KEY
        QUERY_RANGE
        QUERY_COUNT
        QUERY_SESSION
        QUERY_ACQUISITION
        QUERY_PERMIT
        QUERY_CLIENTS
        QUERY_BACKUP
        QUERY_PERMIT_NAMES
        QUERY_DIGEST
        QUERY_EXPIRIES
        QUERY_KEYS
    ctypedef struct ask_frame:
        uint64_t id
        uint32_t patience_ms
        uint8_t kind
        view body
    ctypedef struct client_hello:
        uint8_t version
        const uint8_t *cluster
        const uint8_t *nonce
        uint32_t process
        uint64_t started
        view label
    ctypedef struct query:
        uint64_t min_revision
        uint64_t session
        uint64_t acquisition
        uint64_t offset
        uint64_t index
        view start
        view end
        view keys
        uint32_t limit
        uint32_t bytes_most
        uint8_t local
        uint8_t what
        uint8_t keys_only
    ctypedef struct watch_request:
        uint64_t after
        uint32_t spaces
        uint32_t events_most
        uint32_t bytes_most
        view start
        view end
    ctypedef struct await_request:
        uint64_t session
        uint64_t acquisition
        uint64_t min_revision
    int request_ask(const void *bytes, size_t length, ask_frame *out)
    int request_hello(const void *bytes, size_t length, client_hello *out)
    int request_next_key(view *keys, view *key)
    int request_query(const void *bytes, size_t length, query *out)
    int request_watch(const void *bytes, size_t length, watch_request *out)
    int request_await(const void *bytes, size_t length, await_request *out)


# Tells whether the label of a session lets an identity use the session. `context` is that of the caller.
ctypedef int (*owns_function)(void *context, const Identity *identity, uint64_t session) noexcept nogil

cdef extern from "rights.h" nogil:
    enum:
        RIGHT_GRANTED
        RIGHT_SESSION
        RIGHT_OPERATOR
        RIGHT_LATER
    int identity_owns(const Identity *identity, view label)
    ctypedef struct rights_check:
        const Identity *client
        owns_function owns
        void *context
    int rights_of_command(rights_check *check, const command *decoded)
    int rights_of_query(rights_check *check, const void *body, size_t length)
    int rights_of_watch(rights_check *check, const void *body, size_t length)
    int rights_of_await(rights_check *check, const void *body, size_t length)
    int rights_of_renewal(rights_check *check, const void *body, size_t length)
    int rights_explain(const rights_check *check, int right, sink *out)

cdef extern from "process.h" nogil:
    uint64_t process_birth(uint32_t number)
    int process_nearby(int socket, uint32_t number)
    int process_watch(uint32_t number, uint64_t birth)

cdef extern from "descriptor.h" nogil:
    unsigned int descriptor_limit()
    int descriptor_is_among_last(int descriptor, unsigned int spare)

cdef extern from "utf8.h" nogil:
    int utf8_valid(const uint8_t *at, size_t length)
