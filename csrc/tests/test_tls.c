/* Both ends of a connection in one thread: the right key, wrong keys, another protocol, and more bytes than any buffer
 * holds. */
#undef NDEBUG
#include "../tls.h"

#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

#define ONE "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"
#define TWO "ff112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"

static const char *const libraries[] = {"no-such-library.so", "libssl.so.3", "libssl.so.1.1", NULL};

static tls_secret *secret_of(const char *path, const char *text) {
    char wrong[TLS_WRONG_MAX];
    int reason;
    FILE *file = fopen(path, "w");
    assert(file && fputs(text, file) >= 0 && fclose(file) == 0);
    tls_secret *secret = tls_secret_open(path, libraries, wrong, &reason);
    if (!secret && reason == TLS_BROKEN) {
        fprintf(stderr, "%s: not tested\n", wrong);
        exit(0);
    }
    return secret;
}

static void connect_pair(int both[2]) {
    assert(socketpair(AF_UNIX, SOCK_STREAM, 0, both) == 0);
    for (int i = 0; i < 2; i++) assert(fcntl(both[i], F_SETFL, O_NONBLOCK) == 0);
}

/* Exchange a byte in each direction. Returns the error of the connecting side, or 0. */
static int64_t shake(tls *one, int from, tls *other, int to) {
    char byte = 0;
    int sent = 0, answered = 0;
    for (int i = 0; i < 20; i++) {
        int64_t count = sent ? 0 : tls_write(one, from, "a", 1);
        if (count < 0) return count;
        sent |= count == 1;
        count = tls_read(other, to, &byte, 1);
        if (count == 1) assert(byte == 'a' && tls_write(other, to, "b", 1) == 1);
        if (count < 0) close(to); /* as a node does */
        count = tls_read(one, from, &byte, 1);
        if (count < 0) return count;
        answered |= count == 1;
        if (answered) return 0;
    }
    return -1;
}

static int64_t try(tls_secret *client, const char *text, tls_secret *server, int keep[2], tls *ends[2]) {
    connect_pair(keep);
    ends[0] = tls_connect(client, keep[0], text, text ? strlen(text) : 0);
    ends[1] = tls_accept(server, keep[1]);
    assert(ends[0] && ends[1]);
    return shake(ends[0], keep[0], ends[1], keep[1]);
}

static void finish(int both[2], tls *ends[2]) {
    for (int i = 0; i < 2; i++) tls_free(ends[i]), close(both[i]);
}

static int silent_pair[2];

static void *await_answer(void *connection) {
    assert(tls_write((tls *)connection, silent_pair[0], "a", 1) == 0);
    return NULL;
}

/* The socket blocks until its timeout, so the thread is inside OpenSSL when the fork begins. */
static void test_fork_waits_for_handshake(tls_secret *secret) {
    pthread_t thread;
    char byte;
    int status;
    struct timeval timeout = {0, 50000};
    assert(socketpair(AF_UNIX, SOCK_STREAM, 0, silent_pair) == 0);
    assert(setsockopt(silent_pair[0], SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout) == 0);
    tls *connection = tls_connect(secret, silent_pair[0], NULL, 0);
    assert(pthread_create(&thread, NULL, await_answer, connection) == 0);
    assert(read(silent_pair[1], &byte, 1) == 1);
    pid_t child = fork();
    if (child == 0) _exit(tls_shaking(connection) ? 0 : 1); /* true only after OpenSSL has returned */
    assert(waitpid(child, &status, 0) == child && status == 0);
    assert(pthread_join(thread, NULL) == 0);
    tls_free(connection), close(silent_pair[0]), close(silent_pair[1]);
}

int main(void) {
    int both[2];
    tls *ends[2];
    char text[600], wrong[TLS_WRONG_MAX];
    signal(SIGPIPE, SIG_IGN); /* native threads block it */
    tls_secret *cluster = secret_of("cluster", "quorate1 cluster " ONE "\n");
    tls_secret *newer = secret_of("newer", "quorate1 cluster " TWO "\nquorate1 cluster " ONE "\n");
    tls_secret *other = secret_of("other", "quorate1 cluster " TWO "\n");
    assert(cluster && newer && other && tls_secret_line(newer, tls_secret_key_id(cluster, 0)) == 1);

    assert(try(cluster, NULL, cluster, both, ends) == 0);
    assert(tls_peer(ends[1])->kind == IDENTITY_CLIENT && tls_peer(ends[1])->is_operator && !tls_peer(ends[0])->kind);

    /* Replace the secret: the connection belongs to the new one only after both ends have proven that they know it. */
    uint8_t proof[TLS_PROOF_MAX], answer[SECRET_KEY], key[SECRET_KEY];
    assert(tls_prove(ends[0], cluster, proof) == 0 && tls_prove(ends[1], newer, proof) == 0);
    assert(tls_line(ends[0], newer) == 1 && tls_line(ends[1], newer) == 1 && tls_line(ends[1], other) == -1);
    size_t proven = tls_prove(ends[0], newer, proof);
    assert(proven > SECRET_KEY && tls_line(ends[0], newer) == 1 &&
           tls_take_proof(ends[1], cluster, proof, proven, answer) == -1);
    proof[0] ^= 1;
    assert(tls_take_proof(ends[1], newer, proof, proven, answer) == -1 && tls_line(ends[1], newer) == 1);
    proof[0] ^= 1;
    assert(tls_take_proof(ends[1], newer, proof, proven, answer) == 0 && tls_line(ends[1], other) == 0);
    answer[0] ^= 1;
    assert(tls_take_answer(ends[0], answer, sizeof answer) == -1 && tls_line(ends[0], other) == -1);
    answer[0] ^= 1;
    assert(tls_take_answer(ends[0], answer, sizeof answer) == 0 && tls_line(ends[0], other) == 0);
    assert(tls_peer(ends[1])->is_operator);

    /* More bytes than the buffers of the socket and the library hold: none is lost, and tls_pending reports those that
     * the poller does not. */
    enum { SIZE = 1 << 20 };
    uint8_t *from = (uint8_t *)malloc(SIZE), *into = (uint8_t *)malloc(SIZE);
    for (int i = 0; i < SIZE; i++) from[i] = (uint8_t)(i * 7 + i / 251);
    size_t sent = 0, received = 0;
    while (received < SIZE) {
        int64_t count = tls_write(ends[0], both[0], from + sent, SIZE - sent);
        assert(count >= 0);
        sent += (size_t)count;
        do {
            count = tls_read(ends[1], both[1], into + received, SIZE - received < 1000 ? SIZE - received : 1000);
            assert(count >= 0);
            received += (size_t)count;
        } while (tls_pending(ends[1]));
    }
    assert(memcmp(from, into, SIZE) == 0);
    close(both[0]);
    int64_t end;
    while ((end = tls_read(ends[1], both[1], into, 8)) == 0) {}
    assert(end == -EPIPE || end == -ECONNRESET);
    both[0] = dup(both[1]);
    finish(both, ends);

    /* A node that knows both keys accepts both. One that does not know a key refuses it. */
    assert(try(cluster, NULL, newer, both, ends) == 0);
    finish(both, ends);
    assert(try(other, NULL, cluster, both, ends) == -TLS_REFUSED);
    both[1] = dup(both[0]);
    finish(both, ends);

    /* A grant: its key belongs to exactly its identity. */
    size_t length =
        (size_t)snprintf(text, sizeof text, "quorate1 %s client shop w=shop/", tls_secret_key_id(cluster, 0));
    tls_derive(cluster, 0, text, length, key);
    for (int honest = 1; honest >= 0; honest--) {
        if (!honest) text[length - 1] = 's', text[length++] = '/'; /* w=shops/ */
        size_t at = length;
        text[at++] = ' ';
        for (int i = 0; i < SECRET_KEY; i++) at += (size_t)sprintf(text + at, "%02x", key[i]);
        tls_secret *grant = secret_of("grant", text);
        assert(grant && !tls_connect(grant, 0, "quorate1 00000000 member a b", 28));
        assert(try(grant, NULL, cluster, both, ends) == (honest ? 0 : -TLS_REFUSED));
        if (honest)
            assert(identity_covers(tls_peer(ends[1]), 1, (view){(const uint8_t *)"shop/1", 6}) &&
                   !tls_peer(ends[1])->is_operator);
        else both[1] = dup(both[0]);
        finish(both, ends);
        tls_secret_release(grant);
    }

    /* A peer that answers without TLS, and one that closes the connection. */
    for (int speaks = 0; speaks < 2; speaks++) {
        connect_pair(both);
        tls *connection = tls_connect(cluster, both[0], NULL, 0);
        assert(tls_write(connection, both[0], "a", 1) == 0 && tls_shaking(connection));
        if (speaks) assert(write(both[1], "QRT and other words of the protocol", 35) == 35);
        else assert(shutdown(both[1], SHUT_RDWR) == 0);
        assert(tls_read(connection, both[0], text, 1) == -TLS_PLAIN);
        tls_free(connection), close(both[0]), close(both[1]);
    }

    test_fork_waits_for_handshake(cluster);

    /* An unchanged file gives the same secret, and a damaged one changes nothing. */
    tls_secret *again = tls_secret_again(cluster, wrong);
    assert(again == cluster);
    tls_secret_release(again);
    tls_secret_release(secret_of("cluster", "quorate1 cluster " TWO));
    again = tls_secret_again(cluster, wrong);
    assert(again && again != cluster && strcmp(tls_secret_key_id(again, 0), tls_secret_key_id(other, 0)) == 0);
    tls_secret_release(again);
    assert(unlink("cluster") == 0 && !tls_secret_again(cluster, wrong) && strstr(wrong, "No such file"));

    tls_secret_release(cluster), tls_secret_release(newer), tls_secret_release(other);
    free(from), free(into);
    return 0;
}
