"""Declarations of the C functions that native threads use: kernels of ``csrc/``, whose headers describe them, and the system."""

from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cbool
from libcpp.vector cimport vector


cdef extern from "poller.h" nogil:
    enum:
        POLLER_READ
        POLLER_WRITE
        POLLER_CLOSED
    ctypedef struct poller:
        pass
    ctypedef struct poller_event:
        uint64_t token
        uint32_t ready
    const char *poller_name()
    poller *poller_new(size_t capacity)
    void poller_free(poller *poll)
    int poller_add(poller *poll, int descriptor, uint32_t interest, uint64_t token)
    int poller_change(poller *poll, int descriptor, uint32_t interest)
    int poller_remove(poller *poll, int descriptor)
    int poller_wait(poller *poll, poller_event *events, size_t most, uint64_t deadline)
    void poller_wake(poller *poll)
    ctypedef uint64_t (*poller_work)(void *context) noexcept nogil
    int poller_help(poller *poll, poller_work work, void *context)
    void poller_set_work(poller *poll, poller_work work, void *context)
    void poller_nudge(poller *poll)
    uint64_t clock_microseconds()

cdef extern from "mailbox.h" nogil:
    enum:
        MAILBOX_FULL
        MAILBOX_CLOSED
        MAILBOX_PUT
        MAILBOX_WAKE
    ctypedef struct mailbox:
        pass
    mailbox *mailbox_new(size_t capacity)
    void mailbox_free(mailbox *queue)
    int mailbox_put(mailbox *queue, void *item)
    void *mailbox_take(mailbox *queue)
    int mailbox_sleeps(mailbox *queue)
    void mailbox_awake(mailbox *queue)
    void mailbox_close(mailbox *queue)
    int mailbox_closed(const mailbox *queue)
    size_t mailbox_size(const mailbox *queue)
    int mailbox_crowded(const mailbox *queue)

cdef extern from "frame.h" nogil:
    enum:
        FRAME_HEADER
        FRAME_WHOLE
        FRAME_MORE
        FRAME_OTHER_PROTOCOL
        FRAME_NEWER
        FRAME_TOO_LARGE
        FRAME_DAMAGED
    ctypedef struct frame:
        uint64_t group
        const uint8_t *payload
        uint32_t length
        uint8_t kind
        uint8_t version
    ctypedef struct frame_part:
        const void *bytes
        size_t length
    int frame_decode(const uint8_t *bytes, size_t length, uint32_t payload_max, frame *message, size_t *size)
    int frame_encode(uint8_t *header, uint8_t kind, uint64_t group, const frame_part *parts, size_t count)
    void frame_check_header(uint8_t *header)

cdef extern from "net.h" nogil:
    ctypedef struct net_address:
        uint32_t length
    int net_address_ip(net_address *address, const char *host, uint16_t port, uint32_t scope)
    int net_address_unix(net_address *address, const char *path, size_t length)
    int net_connect(const net_address *to)
    int net_connected(int descriptor)
    int net_accept(int listener)
    int64_t net_read(int descriptor, void *into, size_t size)
    int64_t net_write(int descriptor, const void *data, size_t size)
    void net_close(int descriptor)

cdef extern from "tls.h" nogil:
    enum:
        IDENTITY_NONE
        IDENTITY_CLIENT
        IDENTITY_MEMBER
        IDENTITY_MAX
        TLS_REFUSED
        TLS_PLAIN
        TLS_BROKEN
        TLS_FIRST_BYTE
        TLS_WRONG_MAX
    ctypedef struct tls_secret:
        pass
    ctypedef struct tls:
        pass
    ctypedef struct secret_line:
        const char *identity
        uint32_t identity_length
    ctypedef struct secret_refusal: # has no name in C
        uint32_t at
        uint32_t length
    ctypedef struct secret_file:
        uint32_t lines
        uint32_t refused
        secret_line *line
        secret_refusal *refuse
        const char *text
    ctypedef struct IdentityText "view":
        const uint8_t *bytes
        uint32_t length
    ctypedef struct Identity "identity":
        uint8_t kind
        uint8_t is_operator
        const char *key_id
        IdentityText name
        IdentityText to
    size_t identity_put(char *text, size_t at, size_t size, const void *name, size_t length)
    int secret_refuses(const secret_file *file, const void *name, size_t length)
    tls_secret *tls_secret_open(const char *path, const char **libraries, char *wrong, int *reason)
    tls_secret *tls_secret_again(tls_secret *secret, char *wrong)
    tls_secret *tls_secret_retain(tls_secret *secret)
    void tls_secret_release(tls_secret *secret)
    const secret_file *tls_secret_file(const tls_secret *secret)
    int tls_secret_line(const tls_secret *secret, const char *key_id)
    const char *tls_secret_key_id(const tls_secret *secret, uint32_t line)
    tls *tls_connect(tls_secret *secret, int descriptor, const char *identity, size_t length)
    tls *tls_accept(tls_secret *secret, int descriptor)
    void tls_free(tls *connection)
    const Identity *tls_peer(const tls *connection)
    int64_t tls_read(tls *connection, int descriptor, void *into, size_t size)
    int64_t tls_write(tls *connection, int descriptor, const void *data, size_t size)
    int tls_pending(const tls *connection)
    int tls_shaking(const tls *connection)
    int tls_greets(int descriptor)
    enum:
        TLS_PROOF_MAX
        SECRET_KEY
    void tls_derive(const tls_secret *secret, uint32_t line, const void *identity, size_t length, uint8_t *key)
    size_t tls_prove(tls *connection, const tls_secret *newer, uint8_t *out)
    int tls_take_proof(tls *connection, const tls_secret *newer, const uint8_t *proof, size_t length, uint8_t *answer)
    int tls_take_answer(tls *connection, const uint8_t *answer, size_t length)
    int tls_line(const tls *connection, const tls_secret *now)

cdef extern from "lookup.h" nogil:
    enum:
        LOOKUP_HOST_MAX
        LOOKUP_FOUND_MAX
        LOOKUP_PENDING
    ctypedef struct lookup:
        pass
    lookup *lookup_start(const char *host, uint16_t port, void (*done)(void *) noexcept nogil, void *context)
    int lookup_take(lookup *pending, net_address *addresses, size_t most, int *reason)
    void lookup_free(lookup *pending)
    const char *lookup_text(int reason)

cdef extern from "address.h" nogil:
    enum:
        ADDRESS_HOST_MAX
        ADDRESS_NONE
        ADDRESS_NUMBER
        ADDRESS_NAME
    int address_parse(const char *text, size_t length, net_address *address, char *host, uint16_t *port)


# Values that several threads use.
cdef extern from *:
    """
    static inline int flag_get(const int *flag) { return __atomic_load_n(flag, __ATOMIC_ACQUIRE); }
    static inline void flag_set(int *flag) { __atomic_store_n(flag, 1, __ATOMIC_RELEASE); }
    static inline void *pointer_get(void **place) { return __atomic_load_n(place, __ATOMIC_ACQUIRE); }
    static inline void *pointer_swap(void **place, void *other) { return __atomic_exchange_n(place, other, __ATOMIC_ACQ_REL); }
    static inline uint64_t atomic_load64(const uint64_t *value) { return __atomic_load_n(value, __ATOMIC_ACQUIRE); }
    static inline void atomic_store64(uint64_t *value, uint64_t x) { __atomic_store_n(value, x, __ATOMIC_RELEASE); }
    static inline uint8_t atomic_load8(const uint8_t *value) { return __atomic_load_n(value, __ATOMIC_ACQUIRE); }
    static inline void atomic_store8(uint8_t *value, uint8_t x) { __atomic_store_n(value, x, __ATOMIC_RELEASE); }
    static inline void reference_take(uint32_t *count) { __atomic_fetch_add(count, 1u, __ATOMIC_RELAXED); }
    static inline bool reference_drop(uint32_t *count) { return __atomic_fetch_sub(count, 1u, __ATOMIC_ACQ_REL) == 1; }
    static inline uint32_t reference_count(const uint32_t *count) { return __atomic_load_n(count, __ATOMIC_ACQUIRE); }
    """
    int flag_get(const int *flag) noexcept nogil
    void flag_set(int *flag) noexcept nogil
    void *pointer_get(void **place) noexcept nogil
    void *pointer_swap(void **place, void *other) noexcept nogil
    uint64_t atomic_load64(const uint64_t *value) noexcept nogil
    void atomic_store64(uint64_t *value, uint64_t x) noexcept nogil
    uint8_t atomic_load8(const uint8_t *value) noexcept nogil
    void atomic_store8(uint8_t *value, uint8_t x) noexcept nogil
    void reference_take(uint32_t *count) noexcept nogil
    bint reference_drop(uint32_t *count) noexcept nogil  # whether it was the last one
    uint32_t reference_count(const uint32_t *count) noexcept nogil

cdef extern from *:
    """
    #include <algorithm>
    #include <new>
    #include <vector>
    static inline bool output_fits(std::vector<uint8_t> &out, size_t more) noexcept {
        if (out.capacity() - out.size() >= more) return true;
        try {
            out.reserve(std::max(out.size() + more, 2 * out.capacity()));
        } catch (const std::bad_alloc &) {
            return false;
        }
        return true;
    }
    """
    # Reserves memory for `more` bytes, so that adding them cannot fail. Returns false, and changes nothing, if there is none.
    cbool output_fits(vector[uint8_t] &out, size_t more) noexcept nogil
