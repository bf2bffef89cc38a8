/* Encrypted connections: TLS 1.3 (RFC 8446) with an external pre-shared key (§4.2.11) and without certificates, by the
 * OpenSSL that is found at run time.
 *
 * A `tls_secret` is a secret file (secret.h) with everything OpenSSL needs for it. It never changes: a changed file
 * becomes a new one. It is reference-counted, so that connections outlive its replacement. A `tls` is one connection
 * over a socket of net.h; only the thread that owns it may use it. The functions that read and write accept NULL for a
 * connection without encryption.
 *
 * This file must not depend on frames. rights.h decides what an identity may do. */
#ifndef QUORATE_TLS_H
#define QUORATE_TLS_H

#include "identity.h"
#include "net.h"
#include "secret.h"

#ifdef __cplusplus
extern "C" {
#endif

typedef struct tls_secret tls_secret;
typedef struct tls tls;

enum {
    TLS_WRONG_MAX = 256,
    /* Returned by tls_read and tls_write as negative numbers, like the errno of a connection. */
    TLS_REFUSED = 10001, /* the peer does not accept the key */
    TLS_PLAIN,           /* the peer does not speak TLS */
    TLS_BROKEN,          /* the peer sent an invalid record */
    /* The first byte of a TLS connection. */
    TLS_FIRST_BYTE = 0x16
};

/* Read a secret file and load OpenSSL from the first of `libraries` that works; the list ends with NULL. The caller
 * owns the result and releases it. On failure returns NULL, `wrong` says why, and `*reason` is 0 if the content is
 * invalid, an errno if the file could not be read, or TLS_BROKEN if there is no usable OpenSSL. */
tls_secret *tls_secret_open(const char *path, const char *const *libraries, char wrong[TLS_WRONG_MAX], int *reason);

/* Read the file again. Returns a new secret, or another reference to the same one if the file has not changed; the
 * caller releases either. Returns NULL if the file cannot be read or is invalid at the moment; `wrong` says why. */
tls_secret *tls_secret_again(tls_secret *secret, char wrong[TLS_WRONG_MAX]);

/* Add a reference and return the secret; give up a reference. Any thread may call these functions. NULL is accepted. */
tls_secret *tls_secret_retain(tls_secret *secret);
void tls_secret_release(tls_secret *secret);

/* Return the parsed file, which the secret owns. */
const secret_file *tls_secret_file(const tls_secret *secret);

/* Return the line of the cluster key from which an identity with this key id was derived, or -1. */
int tls_secret_line(const tls_secret *secret, const char key_id[IDENTITY_KEY_ID]);

/* Return the 8 digits that identify the key in a line of the file. The secret owns the string. */
const char *tls_secret_key_id(const tls_secret *secret, uint32_t line);

/* Derive the key of an identity from a key of the cluster. */
void tls_derive(const tls_secret *secret, uint32_t line, const void *identity, size_t length, uint8_t key[SECRET_KEY]);

/* Start a connection over a non-blocking socket, which the caller keeps owning and closes after tls_free. `identity`
 * names the connecting side. If it is NULL, the connection uses the grant in the file, or has all rights if the file
 * holds the secret of a cluster. Returns NULL if out of memory, or if `identity` is given but the file holds a grant. */
tls *tls_connect(tls_secret *secret, int descriptor, const char *identity, size_t length);
tls *tls_accept(tls_secret *secret, int descriptor);
void tls_free(tls *connection);

/* Return the identity of the peer of an accepted connection; its `kind` is IDENTITY_NONE until the handshake has proven
 * it. */
const identity *tls_peer(const tls *connection);

/* Return 1 if the first byte that arrived on a new socket is that of TLS, 0 if not, or -1 if nothing has arrived.
 * Leaves the byte in the socket. */
int tls_greets(int descriptor);

/* Read and write as net_read and net_write do. The caller has to block or ignore SIGPIPE. After a read that fills all
 * of `into`, more bytes may be available that no poller reports: see tls_pending. */
int64_t tls_read(tls *connection, int descriptor, void *into, size_t size);
int64_t tls_write(tls *connection, int descriptor, const void *from, size_t size);

/* Return whether tls_read has more to return without a new event on the socket. */
int tls_pending(const tls *connection);

/* Return whether the output waits until the peer has sent something, so that the caller should wait for a readable
 * socket, not a writable one. */
int tls_shaking(const tls *connection);

/* Replacing the secret of a cluster without closing connections: both ends prove that they know the new secret. A proof
 * combines a key with keying material that only the two ends of this connection can compute (RFC 8446 §7.5), so it is
 * worthless elsewhere.
 *
 * tls_prove writes the message of the connecting side and returns its length, or 0 if the connection uses the newest
 * key already. tls_take_proof checks that message on the accepting side, adopts the new identity and writes the answer.
 * tls_take_answer checks the answer. Both return 0, or -1 if the proof is wrong. */
enum { TLS_PROOF_MAX = (int)SECRET_KEY + (int)IDENTITY_MAX };
size_t tls_prove(tls *connection, const tls_secret *newer, uint8_t out[TLS_PROOF_MAX]);
int tls_take_proof(tls *connection, const tls_secret *newer, const uint8_t *proof, size_t length,
                   uint8_t answer[SECRET_KEY]);
int tls_take_answer(tls *connection, const uint8_t *answer, size_t length);

/* Return the line of the secret `now` that the connection belongs to: 0 is the key in use, and -1 means that its key is
 * no longer valid. */
int tls_line(const tls *connection, const tls_secret *now);

#ifdef __cplusplus
}
#endif
#endif
