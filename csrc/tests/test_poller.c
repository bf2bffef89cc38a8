/* The default poller, and (compiled with POLLER_USE_POLL) the other one: readiness, interest, closing, tokens, bounds,
 * deadlines, and wake-ups from another thread. */
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#ifdef POLLER_USE_POLL
#include "../poller.c"
#else
#include "../poller.h"
#endif

#define CHECK(condition)                                                        \
    do {                                                                        \
        if (!(condition)) {                                                     \
            fprintf(stderr, "%s:%d: %s\n", __FILE__, __LINE__, #condition);     \
            exit(1);                                                            \
        }                                                                       \
    } while (0)

static void *wake_soon(void *poller) {
    poller_wake(poller);
    return NULL;
}

static uint64_t count_and_return(void *context) {
    uint64_t *calls_and_deadline = context;
    calls_and_deadline[0]++;
    return calls_and_deadline[1];
}

static void *wait_forever(void *poller) {
    poller_event event;
    poller_wait(poller, &event, 1, UINT64_MAX);
    return NULL;
}

/* Another thread helps only while the loop waits, and wakes it only for an earlier deadline. */
static void test_help(void) {
    poller *poller = poller_new(1);
    uint64_t work[2] = {0, UINT64_MAX};
    pthread_t thread;
    CHECK(!poller_help(poller, count_and_return, work) && work[0] == 0);
    CHECK(pthread_create(&thread, NULL, wait_forever, poller) == 0);
    if (poller_name()[0] == 'e') {
        while (!poller_help(poller, count_and_return, work)) usleep(100);
        CHECK(poller_help(poller, count_and_return, work) && work[0] == 2);
    }
    work[1] = 0;
    poller_set_work(poller, count_and_return, work);
    signal(SIGPIPE, SIG_IGN);
    poller_nudge(poller);
    CHECK(pthread_join(thread, NULL) == 0); /* hangs if the wake-up is lost */
    CHECK(work[0] == (poller_name()[0] == 'e' ? 3 : 0));
    poller_free(poller);
}

/* The work may write to a peer that has died, and only the loop's own thread blocks SIGPIPE. */
static void test_nudge_only_wakes_if_sigpipe_would_kill(void) {
    poller *poller = poller_new(1);
    uint64_t probes[2] = {0, UINT64_MAX}, work[2] = {0, 0};
    pthread_t thread;
    poller_set_work(poller, count_and_return, work);
    signal(SIGPIPE, SIG_DFL);
    CHECK(pthread_create(&thread, NULL, wait_forever, poller) == 0);
    while (poller_name()[0] == 'e' && !poller_help(poller, count_and_return, probes)) usleep(100);
    poller_nudge(poller);
    CHECK(pthread_join(thread, NULL) == 0 && work[0] == 0);
    poller_free(poller);
}

static uint64_t wake_and_dawdle(void *poller) {
    poller_wake(poller);
    usleep(50000);
    return UINT64_MAX;
}

/* Return whether a thread can help during the next wait of the loop. */
static int can_help(poller *poller, poller_work work, void *context) {
    pthread_t thread;
    int has_helped = 0;
    CHECK(pthread_create(&thread, NULL, wait_forever, poller) == 0);
    for (int i = 0; i < 100 && !(has_helped = poller_help(poller, work, context)); i++) usleep(500);
    if (!has_helped || work != wake_and_dawdle) poller_wake(poller);
    CHECK(pthread_join(thread, NULL) == 0);
    return has_helped;
}

static void test_slow_helper_ends_the_help(void) {
    poller *poller = poller_new(1);
    uint64_t work[2] = {0, UINT64_MAX};
    int is_refused = 0;
    for (int i = 0; i < 20 && !is_refused; i++) {
        can_help(poller, wake_and_dawdle, poller);
        is_refused = !can_help(poller, count_and_return, work);
    }
    CHECK(is_refused);
    poller_free(poller);
}

int main(void) {
    poller_event events[4];
    int a[2], b[2], c[2];
    char text[8];
    test_help();
    test_nudge_only_wakes_if_sigpipe_would_kill();
    test_slow_helper_ends_the_help();
    CHECK(poller_new(0) == NULL && errno == EINVAL);
    poller *poller = poller_new(2);
    CHECK(poller && poller_name()[0]);
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, a) == 0 && socketpair(AF_UNIX, SOCK_STREAM, 0, b) == 0 && pipe(c) == 0);

    CHECK(poller_add(poller, a[0], POLLER_READ, 11) == 0 && poller_add(poller, a[0], POLLER_READ, 11) == EEXIST);
    CHECK(poller_add(poller, b[0], POLLER_READ | POLLER_WRITE, 1ull << 63) == 0);
    CHECK(poller_add(poller, c[0], POLLER_READ, 13) == ENOSPC && poller_add(poller, -1, POLLER_READ, 1) == EBADF);
    CHECK(poller_change(poller, c[0], POLLER_READ) == ENOENT && poller_remove(poller, c[0]) == ENOENT);

    CHECK(poller_wait(poller, events, 4, 0) == 1 && events[0].token == 1ull << 63 && events[0].ready == POLLER_WRITE);
    CHECK(poller_change(poller, b[0], POLLER_READ) == 0 && poller_wait(poller, events, 4, 0) == 0);
    CHECK(write(a[1], "hello", 5) == 5);
    for (int i = 0; i < 2; i++) { /* level-triggered: told until it is read */
        CHECK(poller_wait(poller, events, 4, UINT64_MAX) == 1 && events[0].token == 11 &&
              events[0].ready == POLLER_READ);
    }
    CHECK(read(a[0], text, sizeof text) == 5 && poller_wait(poller, events, 4, 0) == 0);

    /* Two descriptors are ready and there is room for one event: neither of them starves. */
    CHECK(write(a[1], "x", 1) == 1 && write(b[1], "x", 1) == 1);
    int seen_a = 0, seen_b = 0;
    for (int i = 0; i < 16 && !(seen_a && seen_b); i++) {
        CHECK(poller_wait(poller, events, 1, 0) <= 1);
        seen_a |= events[0].token == 11;
        seen_b |= events[0].token == 1ull << 63;
    }
    CHECK(poller_wait(poller, events, 4, 0) == 2);
    CHECK(read(a[0], text, sizeof text) == 1 && read(b[0], text, sizeof text) == 1);

    close(a[1]);
    CHECK(poller_wait(poller, events, 4, UINT64_MAX) == 1 && events[0].token == 11 &&
          (events[0].ready & POLLER_CLOSED));
    CHECK(poller_remove(poller, a[0]) == 0 && poller_wait(poller, events, 4, 0) == 0);
    CHECK(poller_add(poller, c[0], POLLER_READ, 13) == 0 && write(c[1], "x", 1) == 1);
    CHECK(poller_wait(poller, events, 4, UINT64_MAX) == 1 && events[0].token == 13);
    CHECK(read(c[0], text, sizeof text) == 1);

    uint64_t begin = clock_microseconds();
    CHECK(poller_wait(poller, events, 4, begin + 3000) == 0 && clock_microseconds() >= begin + 3000);
    poller_wake(poller); /* before the wait */
    CHECK(poller_wait(poller, events, 4, UINT64_MAX) == 0 && poller_wait(poller, events, 4, 0) == 0);
    for (int i = 0; i < 100000; i++) poller_wake(poller); /* more than the pipe holds */
    CHECK(poller_wait(poller, events, 4, UINT64_MAX) == 0 && poller_wait(poller, events, 4, 0) == 0);
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, wake_soon, poller) == 0);
    CHECK(poller_wait(poller, events, 4, UINT64_MAX) == 0); /* hangs if the wake-up is lost */
    CHECK(pthread_join(thread, NULL) == 0);

    poller_free(poller);
    poller_free(NULL);
    close(a[0]), close(b[0]), close(b[1]), close(c[0]), close(c[1]);
    return 0;
}
