/* The implementation of tls.h with the functions of OpenSSL 1.1.1 and 3, which are loaded at run time. */
#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif
#include "tls.h"

#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>

#include "fork_delay.h"

/* ---- OpenSSL 1.1.1 and 3 ----------------------------------------------------------------------------------------- */

/* Declared here, so that the build needs no OpenSSL headers and one build works with every version. */
typedef struct ssl_ctx_st SSL_CTX;
typedef struct ssl_st SSL;
typedef struct ssl_session_st SSL_SESSION;
typedef struct ssl_cipher_st SSL_CIPHER;
typedef struct ssl_method_st SSL_METHOD;
typedef struct evp_md_st EVP_MD;
typedef int (*find_session)(SSL *, const unsigned char *, size_t, SSL_SESSION **);
typedef int (*use_session)(SSL *, const EVP_MD *, const unsigned char **, size_t *, SSL_SESSION **);

enum {
    TLS1_3 = 0x0304,
    CTRL_MODE = 33,
    CTRL_SESSION_CACHE = 44,
    CTRL_GROUPS = 92,
    CTRL_READ_AHEAD = 41,
    CTRL_MIN_VERSION = 123,
    MODE_PARTIAL_WRITE = 1,
    MODE_MOVING_BUFFER = 2,
    MODE_RELEASE_BUFFERS = 16,
    ERROR_SSL = 1,
    ERROR_WANT_READ = 2,
    ERROR_WANT_WRITE = 3,
    ERROR_SYSCALL = 5,
    REASON_MASK = 0xFFF,
    REASON_WRONG_VERSION = 267,
    REASON_UNEXPECTED_EOF = 294,
    REASON_HTTP_REQUEST = 156,
    REASON_ALERTS = 1000 /* + the number of an alert that the peer sent */
};
/* OpenSSL does not renew the keys of a connection by itself, and AES-GCM needs new ones after 2^24.5 records (RFC 8446
 * §5.5). */
#define RECORDS_MAX (UINT64_C(1) << 24)
enum { KEY_ID_AT = 9 }; /* position in the text of an identity, behind "quorate1 " */

#define FUNCTIONS(use)                                                                                    \
    use(const SSL_METHOD *, TLS_method, (void))                                                          \
    use(SSL_CTX *, SSL_CTX_new, (const SSL_METHOD *))                                                    \
    use(void, SSL_CTX_free, (SSL_CTX *))                                                                 \
    use(long, SSL_CTX_ctrl, (SSL_CTX *, int, long, void *))                                              \
    use(int, SSL_CTX_set_ciphersuites, (SSL_CTX *, const char *))                                        \
    use(int, SSL_CTX_set_num_tickets, (SSL_CTX *, size_t))                                               \
    use(void, SSL_CTX_set_psk_find_session_callback, (SSL_CTX *, find_session))                          \
    use(void, SSL_CTX_set_psk_use_session_callback, (SSL_CTX *, use_session))                            \
    use(SSL *, SSL_new, (SSL_CTX *))                                                                     \
    use(void, SSL_free, (SSL *))                                                                         \
    use(int, SSL_set_fd, (SSL *, int))                                                                   \
    use(void, SSL_set_accept_state, (SSL *))                                                             \
    use(void, SSL_set_connect_state, (SSL *))                                                            \
    use(int, SSL_set_ex_data, (SSL *, int, void *))                                                      \
    use(void *, SSL_get_ex_data, (const SSL *, int))                                                     \
    use(int, SSL_read, (SSL *, void *, int))                                                             \
    use(int, SSL_write, (SSL *, const void *, int))                                                      \
    use(int, SSL_get_error, (const SSL *, int))                                                          \
    use(int, SSL_has_pending, (const SSL *))                                                             \
    use(int, SSL_is_init_finished, (const SSL *))                                                        \
    use(int, SSL_key_update, (SSL *, int))                                                               \
    use(int, SSL_export_keying_material,                                                                 \
        (SSL *, unsigned char *, size_t, const char *, size_t, const unsigned char *, size_t, int))      \
    use(const SSL_CIPHER *, SSL_CIPHER_find, (SSL *, const unsigned char *))                             \
    use(SSL_SESSION *, SSL_SESSION_new, (void))                                                          \
    use(void, SSL_SESSION_free, (SSL_SESSION *))                                                         \
    use(int, SSL_SESSION_set1_master_key, (SSL_SESSION *, const unsigned char *, size_t))                \
    use(int, SSL_SESSION_set_cipher, (SSL_SESSION *, const SSL_CIPHER *))                                \
    use(int, SSL_SESSION_set_protocol_version, (SSL_SESSION *, int))                                     \
    use(unsigned long, ERR_get_error, (void))                                                            \
    use(void, ERR_clear_error, (void))                                                                   \
    use(const EVP_MD *, EVP_sha256, (void))                                                              \
    use(unsigned char *, HMAC,                                                                           \
        (const EVP_MD *, const void *, int, const unsigned char *, size_t, unsigned char *, unsigned int *))

#define MEMBER(result, name, arguments) result(*name) arguments;
typedef struct openssl {
    FUNCTIONS(MEMBER)
} openssl;

static int bind_functions(openssl *api, const char *name) {
    void *library = dlopen(name, RTLD_NOW | RTLD_LOCAL);
    if (!library) return -1;
    /* The library stays loaded as long as the process lives, because other code may use it. dlsym also searches its
     * dependencies. */
#define FIND(result, function, arguments)                \
    {                                                    \
        void *symbol = dlsym(library, #function);        \
        if (!symbol) {                                   \
            dlclose(library);                            \
            return -1;                                   \
        }                                                \
        memcpy(&api->function, &symbol, sizeof symbol);  \
    }
    FUNCTIONS(FIND)
    return 0;
}

/* ---- Secrets ----------------------------------------------------------------------------------------------------- */

struct tls_secret {
    uint32_t references; /* atomic */
    openssl ssl;
    SSL_CTX *context;
    char *path;
    char key_id[SECRET_KEYS_MAX][IDENTITY_KEY_ID + 1];
    secret_file file;
};

struct tls {
    tls_secret *secret; /* one reference */
    SSL *ssl;
    uint64_t records; /* records written since the last key update */
    int64_t ended;    /* the error that the next read returns; 0: none */
    uint8_t accepted, finished, wants_read;
    uint8_t key[SECRET_KEY];      /* of the side that connects */
    char key_id[IDENTITY_KEY_ID]; /* key id of the connecting side that both ends have proven */
    uint32_t identity_length;
    union {
        char identity[IDENTITY_MAX]; /* of the side that connects */
        identity peer;               /* of an accepted connection */
    };
};

static void hmac(const openssl *ssl, const uint8_t *key, const void *text, size_t length, uint8_t out[SECRET_KEY]) {
    unsigned int size = SECRET_KEY;
    fork_delay_begin();
    ssl->HMAC(ssl->EVP_sha256(), key, SECRET_KEY, (const unsigned char *)text, length, out, &size);
    fork_delay_end();
}

void tls_derive(const tls_secret *secret, uint32_t line, const void *identity, size_t length, uint8_t key[SECRET_KEY]) {
    hmac(&secret->ssl, secret->file.line[line].key, identity, length, key);
}

static SSL_SESSION *session_of(const openssl *api, SSL *ssl, const uint8_t key[SECRET_KEY]) {
    static const unsigned char aes_128_gcm_sha256[2] = {0x13, 0x01};
    SSL_SESSION *session = api->SSL_SESSION_new();
    if (session && api->SSL_SESSION_set1_master_key(session, key, SECRET_KEY) &&
        api->SSL_SESSION_set_cipher(session, api->SSL_CIPHER_find(ssl, aes_128_gcm_sha256)) &&
        api->SSL_SESSION_set_protocol_version(session, TLS1_3))
        return session;
    if (session) api->SSL_SESSION_free(session);
    return NULL;
}

/* Create the session for a callback of OpenSSL. The callbacks get the connection from the extra data of the SSL object. */
static SSL_SESSION *session_for(tls *connection, SSL *ssl, const uint8_t key[SECRET_KEY]) {
    return session_of(&connection->secret->ssl, ssl, key);
}

/* The same function for every secret of this module. Each new secret stores it, while other threads may call it. */
static void *(*extra_data)(const SSL *, int);

static int server_finds(SSL *ssl, const unsigned char *text, size_t length, SSL_SESSION **session) {
    tls *connection = (tls *)__atomic_load_n(&extra_data, __ATOMIC_RELAXED)(ssl, 0);
    uint8_t key[SECRET_KEY];
    *session = NULL;
    if (identity_parse(text, length, &connection->peer)) return 1;
    int line = tls_secret_line(connection->secret, connection->peer.key_id);
    if (line < 0) return 1; /* without a session, the handshake fails for lack of a certificate */
    tls_derive(connection->secret, (uint32_t)line, text, length, key);
    *session = session_for(connection, ssl, key);
    return *session != NULL;
}

static int client_uses(SSL *ssl, const EVP_MD *hash, const unsigned char **text, size_t *length,
                       SSL_SESSION **session) {
    tls *connection = (tls *)__atomic_load_n(&extra_data, __ATOMIC_RELAXED)(ssl, 0);
    *session = NULL;
    if (hash && hash != connection->secret->ssl.EVP_sha256()) return 1;
    *text = (const unsigned char *)connection->identity;
    *length = connection->identity_length;
    *session = session_for(connection, ssl, connection->key);
    return *session != NULL;
}

static int make_context(tls_secret *secret) {
    const openssl *api = &secret->ssl;
    __atomic_store_n(&extra_data, api->SSL_get_ex_data, __ATOMIC_RELAXED);
    secret->context = api->SSL_CTX_new(api->TLS_method());
    if (!secret->context) return -1;
    api->SSL_CTX_ctrl(secret->context, CTRL_MIN_VERSION, TLS1_3, NULL);
    api->SSL_CTX_ctrl(secret->context, CTRL_MODE, MODE_PARTIAL_WRITE | MODE_MOVING_BUFFER | MODE_RELEASE_BUFFERS, NULL);
    api->SSL_CTX_ctrl(secret->context, CTRL_READ_AHEAD, 1, NULL); /* one system call reads many small records */
    api->SSL_CTX_ctrl(secret->context, CTRL_SESSION_CACHE, 0, NULL);
    /* The system's default may take ten times as long. If these groups are not available, the default stays. */
    api->SSL_CTX_ctrl(secret->context, CTRL_GROUPS, 0, (void *)"X25519:P-256");
    api->SSL_CTX_set_num_tickets(secret->context, 0);
    api->SSL_CTX_set_psk_find_session_callback(secret->context, server_finds);
    api->SSL_CTX_set_psk_use_session_callback(secret->context, client_uses);
    return api->SSL_CTX_set_ciphersuites(secret->context, "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256") ? 0
                                                                                                                 : -1;
}

static int load_file(tls_secret *secret, char wrong[TLS_WRONG_MAX], int *reason) {
    uint32_t line;
    const char *words = secret_read(&secret->file, secret->path, &line, reason);
    if (words && *reason) snprintf(wrong, TLS_WRONG_MAX, "%s: %s", words, strerror(*reason));
    else if (words && line) snprintf(wrong, TLS_WRONG_MAX, "line %u: %s", line, words);
    else if (words) snprintf(wrong, TLS_WRONG_MAX, "%s", words);
    return words ? -1 : 0;
}

static int finish(tls_secret *secret, char wrong[TLS_WRONG_MAX], int *reason) {
    static const char digits[] = "0123456789abcdef";
    identity client;
    for (uint32_t i = 0; i < secret->file.lines; i++) {
        const secret_line *line = &secret->file.line[i];
        if (line->identity) {
            if (identity_parse(line->identity, line->identity_length, &client) || client.kind != IDENTITY_CLIENT) {
                *reason = 0;
                snprintf(wrong, TLS_WRONG_MAX, "it has a grant that this version does not understand; make it again");
                return -1;
            }
            memcpy(secret->key_id[i], client.key_id, sizeof client.key_id);
            continue;
        }
        uint8_t hash[SECRET_KEY];
        tls_derive(secret, i, "id", 2, hash);
        for (int j = 0; j < IDENTITY_KEY_ID; j++) secret->key_id[i][j] = digits[hash[j / 2] >> (j % 2 ? 0 : 4) & 15];
    }
    fork_delay_begin();
    int failed = make_context(secret);
    fork_delay_end();
    if (!failed) return 0;
    *reason = TLS_BROKEN;
    snprintf(wrong, TLS_WRONG_MAX, "OpenSSL refuses TLS 1.3; look at its settings in openssl.cnf");
    return -1;
}

tls_secret *tls_secret_open(const char *path, const char *const *libraries, char wrong[TLS_WRONG_MAX], int *reason) {
    tls_secret *secret = (tls_secret *)calloc(1, sizeof *secret);
    int bound = 0;
    *reason = ENOMEM;
    snprintf(wrong, TLS_WRONG_MAX, "there is no memory for it");
    if (!secret) return NULL;
    secret->references = 1;
    secret->path = strdup(path);
    if (!secret->path || load_file(secret, wrong, reason)) {
        tls_secret_release(secret);
        return NULL;
    }
    while (!bound && *libraries) bound = bind_functions(&secret->ssl, *libraries++) == 0;
    if (!bound) {
        *reason = TLS_BROKEN;
        snprintf(wrong, TLS_WRONG_MAX, "OpenSSL 1.1.1 or later is not found");
    }
    if (!bound || finish(secret, wrong, reason)) {
        tls_secret_release(secret);
        return NULL;
    }
    return secret;
}

tls_secret *tls_secret_again(tls_secret *secret, char wrong[TLS_WRONG_MAX]) {
    tls_secret *fresh = (tls_secret *)calloc(1, sizeof *fresh);
    int reason = 0;
    snprintf(wrong, TLS_WRONG_MAX, "there is no memory for it");
    if (!fresh) return NULL;
    fresh->references = 1;
    fresh->ssl = secret->ssl;
    fresh->path = strdup(secret->path);
    if (fresh->path && !load_file(fresh, wrong, &reason)) {
        if (fresh->file.length == secret->file.length &&
            !memcmp(fresh->file.text, secret->file.text, secret->file.length)) {
            tls_secret_release(fresh);
            return tls_secret_retain(secret);
        }
        if (!finish(fresh, wrong, &reason)) return fresh;
    }
    tls_secret_release(fresh);
    return NULL;
}

tls_secret *tls_secret_retain(tls_secret *secret) {
    if (secret) __atomic_fetch_add(&secret->references, 1u, __ATOMIC_RELAXED);
    return secret;
}

void tls_secret_release(tls_secret *secret) {
    if (!secret || __atomic_fetch_sub(&secret->references, 1u, __ATOMIC_ACQ_REL) != 1) return;
    fork_delay_begin();
    if (secret->context) secret->ssl.SSL_CTX_free(secret->context);
    fork_delay_end();
    free(secret->path);
    memset(&secret->file, 0, sizeof secret->file);
    __asm__ volatile(""
                     :
                     : "r"(&secret->file)
                     : "memory"); /* keeps the compiler from removing the memset that
                                                             * erases the keys */
    free(secret);
}

const secret_file *tls_secret_file(const tls_secret *secret) { return &secret->file; }

const char *tls_secret_key_id(const tls_secret *secret, uint32_t line) { return secret->key_id[line]; }

int tls_secret_line(const tls_secret *secret, const char key_id[IDENTITY_KEY_ID]) {
    for (uint32_t i = 0; i < secret->file.lines; i++)
        if (!secret->file.line[i].identity && memcmp(secret->key_id[i], key_id, IDENTITY_KEY_ID) == 0) return (int)i;
    return -1;
}

/* ---- Connections ------------------------------------------------------------------------------------------------- */

static tls *begin(tls_secret *secret, int descriptor, int accepted) {
    const openssl *api = &secret->ssl;
    tls *connection = (tls *)calloc(1, sizeof *connection);
    if (!connection) return NULL;
    connection->secret = tls_secret_retain(secret);
    connection->accepted = (uint8_t)accepted;
    fork_delay_begin();
    api->ERR_clear_error();
    connection->ssl = api->SSL_new(secret->context);
    int is_ready = connection->ssl && api->SSL_set_fd(connection->ssl, descriptor) &&
                   api->SSL_set_ex_data(connection->ssl, 0, connection);
    fork_delay_end();
    if (!is_ready) {
        tls_free(connection);
        return NULL;
    }
    if (accepted) api->SSL_set_accept_state(connection->ssl);
    else api->SSL_set_connect_state(connection->ssl);
    return connection;
}

tls *tls_accept(tls_secret *secret, int descriptor) { return begin(secret, descriptor, 1); }

tls *tls_connect(tls_secret *secret, int descriptor, const char *identity, size_t length) {
    const secret_line *line = &secret->file.line[0];
    tls *connection;
    if (length > IDENTITY_MAX || (line->identity && identity)) return NULL;
    if (!(connection = begin(secret, descriptor, 0))) return NULL;
    if (line->identity) {
        memcpy(connection->identity, line->identity, line->identity_length);
        connection->identity_length = line->identity_length;
        memcpy(connection->key, line->key, SECRET_KEY);
        memcpy(connection->key_id, secret->key_id[0], IDENTITY_KEY_ID);
        return connection;
    }
    if (identity) memcpy(connection->identity, identity, length);
    else
        length =
            (size_t)snprintf(connection->identity, IDENTITY_MAX, "quorate1 %s client cluster o", secret->key_id[0]);
    connection->identity_length = (uint32_t)length;
    tls_derive(secret, 0, connection->identity, length, connection->key);
    memcpy(connection->key_id, secret->key_id[0], IDENTITY_KEY_ID);
    return connection;
}

void tls_free(tls *connection) {
    if (!connection) return;
    fork_delay_begin();
    if (connection->ssl) connection->secret->ssl.SSL_free(connection->ssl);
    fork_delay_end();
    tls_secret_release(connection->secret);
    free(connection);
}

const identity *tls_peer(const tls *connection) {
    static const identity nobody;
    return connection->accepted && connection->finished ? &connection->peer : &nobody;
}

int tls_greets(int descriptor) {
    uint8_t first = 0;
    ssize_t count = recv(descriptor, &first, 1, MSG_PEEK);
    if (count < 0 && (errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR)) return -1;
    return count > 0 && first == TLS_FIRST_BYTE; /* a read reports any error of the connection */
}

/* Return the error that ended the connection, as a negative number. */
static int64_t reason_of(tls *connection, int error, int system) {
    const openssl *api = &connection->secret->ssl;
    int shaking = !connection->finished;
    unsigned long reason = api->ERR_get_error() & REASON_MASK;
    api->ERR_clear_error();
    if (error == ERROR_SSL && reason != REASON_UNEXPECTED_EOF) {
        if (shaking && reason > REASON_ALERTS && reason < REASON_ALERTS + 256) return -TLS_REFUSED;
        if (shaking && (reason == REASON_WRONG_VERSION || reason == REASON_HTTP_REQUEST)) return -TLS_PLAIN;
        return -TLS_BROKEN;
    }
    if (error == ERROR_SYSCALL && system) return -system;
    return shaking && !connection->accepted ? -TLS_PLAIN : -EPIPE; /* a node without a secret closes connections that
                                                                    * it does not understand */
}

static void look_at_handshake(tls *connection) {
    if (!connection->finished && connection->secret->ssl.SSL_is_init_finished(connection->ssl)) {
        connection->finished = 1;
        connection->wants_read = 0;
    }
}

static int64_t read_records(tls *connection, void *into, size_t size) {
    const openssl *api = &connection->secret->ssl;
    size_t done = 0;
    if (connection->ended) return connection->ended;
    do {
        size_t left = size - done;
        api->ERR_clear_error();
        errno = 0;
        int count = api->SSL_read(connection->ssl, (uint8_t *)into + done, left > INT_MAX ? INT_MAX : (int)left);
        if (count > 0) {
            done += (size_t)count;
            continue;
        }
        int system = errno, error = api->SSL_get_error(connection->ssl, count);
        if (error != ERROR_WANT_READ && error != ERROR_WANT_WRITE)
            connection->ended = reason_of(connection, error, system);
        break;
    } while (done < size && api->SSL_has_pending(connection->ssl));
    look_at_handshake(connection);
    return done ? (int64_t)done : connection->ended;
}

static int64_t write_records(tls *connection, const void *from, size_t size) {
    const openssl *api = &connection->secret->ssl;
    size_t done = 0;
    if (connection->ended) return connection->ended;
    while (done < size) {
        size_t left = size - done;
        api->ERR_clear_error();
        errno = 0;
        int count = api->SSL_write(connection->ssl, (const uint8_t *)from + done, left > INT_MAX ? INT_MAX : (int)left);
        if (count > 0) {
            done += (size_t)count;
            if (++connection->records < RECORDS_MAX) continue;
            connection->records = 0;
            api->SSL_key_update(connection->ssl, 0);
            continue;
        }
        int system = errno, error = api->SSL_get_error(connection->ssl, count);
        connection->wants_read = error == ERROR_WANT_READ;
        if (error == ERROR_WANT_READ || error == ERROR_WANT_WRITE) break;
        if (!done) return reason_of(connection, error, system);
        connection->ended = reason_of(connection, error, system);
        break;
    }
    look_at_handshake(connection);
    return (int64_t)done;
}

/* Only the handshake delays a fork, because later records use algorithms that OpenSSL has already looked up. */
int64_t tls_read(tls *connection, int descriptor, void *into, size_t size) {
    if (!connection) return net_read(descriptor, into, size);
    if (connection->finished) return read_records(connection, into, size);
    fork_delay_begin();
    int64_t result = read_records(connection, into, size);
    fork_delay_end();
    return result;
}

int64_t tls_write(tls *connection, int descriptor, const void *from, size_t size) {
    if (!connection) return net_write(descriptor, from, size);
    if (connection->finished) return write_records(connection, from, size);
    fork_delay_begin();
    int64_t result = write_records(connection, from, size);
    fork_delay_end();
    return result;
}

int tls_pending(const tls *connection) {
    return connection && (connection->ended || connection->secret->ssl.SSL_has_pending(connection->ssl));
}

int tls_shaking(const tls *connection) { return connection && connection->wants_read; }

/* ---- Another secret ---------------------------------------------------------------------------------------------- */

static const char connects[] = "EXPORTER-quorate-connects", accepts[] = "EXPORTER-quorate-accepts";

static int proof_of(tls *connection, const uint8_t key[SECRET_KEY], const char *label, uint8_t proof[SECRET_KEY]) {
    const openssl *api = &connection->secret->ssl;
    uint8_t shared[SECRET_KEY];
    if (!connection->finished) return -1;
    fork_delay_begin();
    int exported =
        api->SSL_export_keying_material(connection->ssl, shared, sizeof shared, label, strlen(label), NULL, 0, 0);
    fork_delay_end();
    if (exported != 1) return -1;
    hmac(api, key, shared, sizeof shared, proof);
    return 0;
}

static int differ(const uint8_t *one, const uint8_t *other) {
    uint8_t bits = 0;
    for (int i = 0; i < SECRET_KEY; i++) bits |= one[i] ^ other[i]; /* takes the same time wherever the bytes differ */
    return bits != 0;
}

size_t tls_prove(tls *connection, const tls_secret *newer, uint8_t out[TLS_PROOF_MAX]) {
    const secret_line *line = &newer->file.line[0];
    if (connection->accepted || tls_line(connection, newer) == 0 ||
        !line->identity != !connection->secret->file.line[0].identity)
        return 0;
    if (line->identity) {
        memcpy(connection->identity, line->identity, line->identity_length);
        connection->identity_length = line->identity_length;
        memcpy(connection->key, line->key, SECRET_KEY);
    } else {
        memcpy(connection->identity + KEY_ID_AT, newer->key_id[0], IDENTITY_KEY_ID);
        tls_derive(newer, 0, connection->identity, connection->identity_length, connection->key);
    }
    if (proof_of(connection, connection->key, connects, out)) return 0;
    memcpy(out + SECRET_KEY, connection->identity, connection->identity_length);
    return SECRET_KEY + connection->identity_length;
}

int tls_take_proof(tls *connection, const tls_secret *newer, const uint8_t *proof, size_t length,
                   uint8_t answer[SECRET_KEY]) {
    uint8_t key[SECRET_KEY], expected[SECRET_KEY];
    identity claimed;
    if (!connection->accepted || length <= SECRET_KEY ||
        identity_parse(proof + SECRET_KEY, length - SECRET_KEY, &claimed))
        return -1;
    int line = tls_secret_line(newer, claimed.key_id);
    if (line < 0 || claimed.kind != connection->peer.kind || claimed.name.length != connection->peer.name.length ||
        memcmp(claimed.name.bytes, connection->peer.name.bytes, claimed.name.length) != 0 ||
        claimed.to.length != connection->peer.to.length ||
        (claimed.to.length && memcmp(claimed.to.bytes, connection->peer.to.bytes, claimed.to.length) != 0))
        return -1;
    tls_derive(newer, (uint32_t)line, proof + SECRET_KEY, length - SECRET_KEY, key);
    if (proof_of(connection, key, connects, expected) || differ(expected, proof) ||
        proof_of(connection, key, accepts, answer))
        return -1;
    return identity_parse(proof + SECRET_KEY, length - SECRET_KEY,
                          &connection->peer); /* parsed again, because the views of an
                                                                                        * identity point into itself */
}

int tls_take_answer(tls *connection, const uint8_t *answer, size_t length) {
    uint8_t expected[SECRET_KEY];
    if (connection->accepted || length != SECRET_KEY || proof_of(connection, connection->key, accepts, expected) ||
        differ(expected, answer))
        return -1;
    memcpy(connection->key_id, connection->identity + KEY_ID_AT, IDENTITY_KEY_ID);
    return 0;
}

int tls_line(const tls *connection, const tls_secret *now) {
    const char *key_id = connection->accepted ? connection->peer.key_id : connection->key_id;
    for (uint32_t i = 0; i < now->file.lines; i++)
        if (memcmp(now->key_id[i], key_id, IDENTITY_KEY_ID) == 0) return (int)i;
    return -1;
}
