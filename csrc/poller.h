/* The event loop's wait: readiness of descriptors, wake-ups from other threads, and the clock of the native threads.
 *
 * Uses epoll on Linux, and poll(2) elsewhere or with POLLER_USE_POLL, behind one interface. The poller owns only its
 * own descriptors, and must not depend on protocols. One thread uses it, and may lend its loop to
 * another one while it waits. Only poller_wake and poller_help may be called from others. */
#ifndef QUORATE_POLLER_H
#define QUORATE_POLLER_H

#include "base.h"

#ifdef __cplusplus
extern "C" {
#endif

enum {
    POLLER_READ = 1,
    POLLER_WRITE = 2,
    POLLER_CLOSED = 4 /* the peer has closed the connection, or there is an error: read the rest, then close */
};

typedef struct poller poller;

typedef struct poller_event {
    uint64_t token; /* the token that was passed to poller_add */
    uint32_t ready; /* POLLER_READ, POLLER_WRITE, POLLER_CLOSED */
} poller_event;

/* Return which of the two this build uses: "epoll" or "poll". */
const char *poller_name(void);

/* Create a poller for at most `capacity` descriptors at a time. Returns NULL with errno on failure. The caller frees it
 * with poller_free. */
poller *poller_new(size_t capacity);
void poller_free(poller *poller);

/* Watch a descriptor for `interest`, level-triggered, under a token of the caller's choice; change the interest; stop
 * watching. Return 0 or an errno: EEXIST, ENOENT, or ENOSPC if `capacity` is exceeded. Remove a descriptor before
 * closing it. */
int poller_add(poller *poller, int descriptor, uint32_t interest, uint64_t token);
int poller_change(poller *poller, int descriptor, uint32_t interest);
int poller_remove(poller *poller, int descriptor);

/* Wait until a descriptor is ready, poller_wake is called, or clock_microseconds() reaches `deadline` (0: do not wait,
 * UINT64_MAX: no deadline). Time in which the machine is suspended counts. Returns how many of `events`, which has room
 * for `capacity`, were filled in, or -1 with errno. May return 0 before the deadline, after a signal or in a long wait:
 * the caller reads the clock and waits again. */
int poller_wait(poller *poller, poller_event *events, size_t capacity, uint64_t deadline);

/* End the current wait, or the next one immediately. Any thread and any signal handler may call this function. */
void poller_wake(poller *poller);

/* Some work of the loop, done by another thread. Returns when the loop has to run next, as the deadline of poller_wait. */
typedef uint64_t (*poller_work)(void *context);

/* Do `work` in this thread if the loop is waiting, which saves waking it, and return 1. Until `work` returns, the loop
 * does not leave poller_wait, so `work` may use all its state, and change what the poller watches. Returns 0 at once if
 * the loop is running or another thread is helping, for some seconds after a helper has held up the loop, and always
 * with poll(2), which would not see such changes. */
int poller_help(poller *poller, poller_work work, void *context);

/* Set the work that poller_nudge does, before other threads use the poller. */
void poller_set_work(poller *poller, poller_work work, void *context);

/* Like poller_wake, but first try to help with the work that was set, unless SIGPIPE would end the process. Not for
 * signal handlers. */
void poller_nudge(poller *poller);

/* Return the microseconds of a clock that never goes back. Where the system allows it, the clock continues while the
 * machine is suspended, because a lease has to expire while its holder sleeps. */
uint64_t clock_microseconds(void);

#ifdef __cplusplus
}
#endif
#endif
