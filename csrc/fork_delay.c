/* The implementation of fork_delay.h. Each extension module has its own counters and handlers. */
#include "fork_delay.h"

#include <pthread.h>
#include <time.h>

enum { FORK_WAIT_MS = 1000, THREAD_WAIT_MS = 100 };

static int delaying_threads, forking_threads; /* atomic */
static __thread int depth;

static void add(int *counter, int amount) { __atomic_fetch_add(counter, amount, __ATOMIC_SEQ_CST); }

static int is_zero(const int *counter) { return __atomic_load_n(counter, __ATOMIC_SEQ_CST) == 0; }

static void sleep_one_ms(void) {
    const struct timespec duration = {0, 1000000};
    nanosleep(&duration, NULL);
}

/* Each side counts itself before it looks at the other, so at least one of them waits. */
void fork_delay_begin(void) {
    if (depth++) return;
    add(&delaying_threads, 1);
    for (int waited = 0; waited < THREAD_WAIT_MS && !is_zero(&forking_threads); waited++) {
        add(&delaying_threads, -1);
        sleep_one_ms();
        add(&delaying_threads, 1);
    }
}

void fork_delay_end(void) {
    if (--depth == 0) add(&delaying_threads, -1);
}

static void before_fork(void) {
    add(&forking_threads, 1);
    for (int waited = 0; waited < FORK_WAIT_MS && !is_zero(&delaying_threads); waited++) sleep_one_ms();
}

static void after_fork_in_parent(void) { add(&forking_threads, -1); }

static void after_fork_in_child(void) {
    forking_threads = 0;
    delaying_threads = depth > 0;
}

__attribute__((constructor)) static void register_handlers(void) {
    pthread_atfork(before_fork, after_fork_in_parent, after_fork_in_child);
}
