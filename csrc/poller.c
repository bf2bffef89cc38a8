/* The epoll and the poll(2) implementation of poller.h. */
#include "system.h"

#include "poller.h"

#include "descriptor.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#if SYSTEM_LINUX && !defined(POLLER_USE_POLL)
#define POLLER_EPOLL 1
#include <sys/epoll.h>
#include <sys/timerfd.h>
#else
#define POLLER_EPOLL 0
#endif

/* The system measures a wait by a clock that stops while the machine is suspended. To end in time, longer waits
 * therefore need an alarm on the clock of clock_microseconds(). Without such alarms, no wait is longer than this. */
enum { SHORT_WAIT_US = 400000 };

enum { HELP_DELAY_MAX_US = 5000, PAUSE_PER_DELAY = 200, PAUSE_MAX_US = 5000000 }; /* see end_lending */

enum { OWN_DESCRIPTORS = 2 }; /* the wake-up pipe and the alarm */

/* A watched descriptor. The table is indexed by descriptor, because descriptors are small and dense numbers. */
typedef struct watched {
    uint64_t token;
    uint32_t interest;
    int place; /* poll: index in `polled`; -1 if not watched */
} watched;

struct poller {
    int wake_read, wake_write;
    size_t count, capacity;
    watched *by_descriptor;
    size_t descriptors; /* length of by_descriptor */
    poller_work work;
    void *context;
    pthread_mutex_t lending; /* held by a thread that helps */
    uint64_t waits_until;    /* under that lock: the deadline of the loop's wait; 0: it is not waiting */
    uint64_t lends_again_at; /* no thread may help before; 0: any time */
#if POLLER_EPOLL
    int epoll;
    int alarm;         /* a timer on the clock of clock_microseconds() */
    uint64_t alarm_at; /* the time for which it is set */
    struct epoll_event *ready;
#else
    struct pollfd *polled; /* starts with the wake-up pipe */
    size_t next;           /* where the next report begins, so that a busy low descriptor does not starve the others */
#endif
};

const char *poller_name(void) { return POLLER_EPOLL ? "epoll" : "poll"; }

uint64_t clock_microseconds(void) {
    struct timespec t;
    clock_gettime(SYSTEM_LEASE_CLOCK, &t);
    return (uint64_t)t.tv_sec * 1000000u + (uint64_t)t.tv_nsec / 1000u;
}

/* Create a pipe. Returns 0, or -1 with errno. In either case, the caller has to close the descriptors in `ends` that
 * are not -1. */
static int nonblocking_pipe(int ends[2]) {
    if (system_pipe(ends)) return -1;
    for (int i = 0; i < 2; i++) {
        if ((ends[i] = descriptor_above_standard(ends[i])) < 0) return -1;
        if (fcntl(ends[i], F_SETFD, FD_CLOEXEC) || fcntl(ends[i], F_SETFL, O_NONBLOCK)) return -1;
    }
    return 0;
}

poller *poller_new(size_t capacity) {
    if (capacity == 0 || capacity > 1u << 20) {
        errno = EINVAL;
        return NULL;
    }
    poller *poller = calloc(1, sizeof *poller);
    if (!poller) return NULL;
    int ends[2] = {-1, -1};
    poller->capacity = capacity;
    pthread_mutex_init(&poller->lending, NULL);
#if POLLER_EPOLL
    poller->epoll = poller->alarm = -1;
#endif
    int failed = nonblocking_pipe(ends);
    poller->wake_read = ends[0];
    poller->wake_write = ends[1];
    if (failed) goto failed;
#if POLLER_EPOLL
    if ((poller->epoll = descriptor_above_standard(epoll_create1(EPOLL_CLOEXEC))) < 0) goto failed;
    if (!(poller->ready = calloc(capacity + OWN_DESCRIPTORS, sizeof *poller->ready))) goto failed;
    struct epoll_event wake = {.events = EPOLLIN, .data.fd = poller->wake_read};
    if (epoll_ctl(poller->epoll, EPOLL_CTL_ADD, poller->wake_read, &wake)) goto failed;
    /* Some sandboxes have no such timer. Waits are then short. */
    poller->alarm = descriptor_above_standard(timerfd_create(SYSTEM_LEASE_CLOCK, TFD_CLOEXEC | TFD_NONBLOCK));
    struct epoll_event alarm = {.events = EPOLLIN, .data.fd = poller->alarm};
    if (poller->alarm >= 0 && epoll_ctl(poller->epoll, EPOLL_CTL_ADD, poller->alarm, &alarm)) goto failed;
#else
    if (!(poller->polled = calloc(capacity + 1, sizeof *poller->polled))) goto failed;
    poller->polled[0] = (struct pollfd){poller->wake_read, POLLIN, 0};
#endif
    return poller;
failed:;
    int reason = errno;
    poller_free(poller);
    errno = reason;
    return NULL;
}

void poller_free(poller *poller) {
    if (!poller) return;
    if (poller->wake_read >= 0) close(poller->wake_read);
    if (poller->wake_write >= 0) close(poller->wake_write);
#if POLLER_EPOLL
    if (poller->epoll >= 0) close(poller->epoll);
    if (poller->alarm >= 0) close(poller->alarm);
    free(poller->ready);
#else
    free(poller->polled);
#endif
    pthread_mutex_destroy(&poller->lending);
    free(poller->by_descriptor);
    free(poller);
}

static watched *find(poller *poller, int descriptor) {
    if (descriptor < 0 || (size_t)descriptor >= poller->descriptors) return NULL;
    watched *watch = &poller->by_descriptor[descriptor];
    return watch->place < 0 ? NULL : watch;
}

static int make_room(poller *poller, int descriptor) {
    if ((size_t)descriptor < poller->descriptors) return 0;
    size_t larger = poller->descriptors ? poller->descriptors : 64;
    while (larger <= (size_t)descriptor) larger *= 2;
    watched *grown = realloc(poller->by_descriptor, larger * sizeof *grown);
    if (!grown) return ENOMEM;
    for (size_t i = poller->descriptors; i < larger; i++) grown[i] = (watched){0, 0, -1};
    poller->by_descriptor = grown;
    poller->descriptors = larger;
    return 0;
}

#if POLLER_EPOLL
static uint32_t to_system(uint32_t interest) {
    return (interest & POLLER_READ ? EPOLLIN | EPOLLRDHUP : 0u) | (interest & POLLER_WRITE ? EPOLLOUT : 0u);
}

static int tell_system(poller *poller, int operation, int descriptor, uint32_t interest) {
    struct epoll_event event = {.events = to_system(interest), .data.fd = descriptor};
    return epoll_ctl(poller->epoll, operation, descriptor, &event) ? errno : 0;
}
#else
static short to_system(uint32_t interest) {
    return (short)((interest & POLLER_READ ? POLLIN : 0) | (interest & POLLER_WRITE ? POLLOUT : 0));
}
#endif

int poller_add(poller *poller, int descriptor, uint32_t interest, uint64_t token) {
    if (descriptor < 0) return EBADF;
    if (find(poller, descriptor)) return EEXIST;
    if (poller->count == poller->capacity) return ENOSPC;
    int reason = make_room(poller, descriptor);
    if (reason) return reason;
#if POLLER_EPOLL
    if ((reason = tell_system(poller, EPOLL_CTL_ADD, descriptor, interest))) return reason;
    poller->by_descriptor[descriptor] = (watched){token, interest, 0};
    poller->count++;
#else
    poller->count++;
    poller->by_descriptor[descriptor] = (watched){token, interest, (int)poller->count};
    poller->polled[poller->count] = (struct pollfd){descriptor, to_system(interest), 0};
#endif
    return 0;
}

int poller_change(poller *poller, int descriptor, uint32_t interest) {
    watched *watch = find(poller, descriptor);
    if (!watch) return ENOENT;
    if (watch->interest == interest) return 0;
#if POLLER_EPOLL
    int reason = tell_system(poller, EPOLL_CTL_MOD, descriptor, interest);
    if (reason) return reason;
#else
    poller->polled[watch->place].events = to_system(interest);
#endif
    watch->interest = interest;
    return 0;
}

int poller_remove(poller *poller, int descriptor) {
    watched *watch = find(poller, descriptor);
    if (!watch) return ENOENT;
#if POLLER_EPOLL
    int reason = tell_system(poller, EPOLL_CTL_DEL, descriptor, 0);
    if (reason) return reason;
#else
    /* The last entry replaces the removed one. */
    poller->polled[watch->place] = poller->polled[poller->count];
    poller->by_descriptor[poller->polled[watch->place].fd].place = watch->place;
#endif
    *watch = (watched){0, 0, -1};
    poller->count--;
    return 0;
}

/* Returns how many microseconds a wait until `deadline` may take. */
static uint64_t long_wait(poller *poller, uint64_t now, uint64_t deadline) {
#if POLLER_EPOLL
    /* An alarm that is too early is harmless, so it is set again only after it has expired, and few waits need a system
     * call. */
    if (poller->alarm_at <= now || poller->alarm_at > deadline) {
        struct itimerspec when = {.it_value = {(time_t)(deadline / 1000000u), (long)(deadline % 1000000u) * 1000}};
        if (timerfd_settime(poller->alarm, TFD_TIMER_ABSTIME, &when, NULL)) return SHORT_WAIT_US;
        poller->alarm_at = deadline;
    }
    return deadline - now;
#else
    (void)poller, (void)now, (void)deadline;
    return SHORT_WAIT_US;
#endif
}

/* Return the milliseconds until the deadline, rounded up, because waking too early would only mean waiting again. */
static int patience(poller *poller, uint64_t deadline) {
    if (deadline == UINT64_MAX) return -1;
    if (deadline == 0) return 0;
    uint64_t now = clock_microseconds();
    if (deadline <= now) return 0;
    uint64_t left = deadline - now;
    if (left > SHORT_WAIT_US) left = long_wait(poller, now, deadline);
    return left > (uint64_t)INT_MAX * 1000u ? INT_MAX : (int)((left + 999u) / 1000u);
}

static void drain(int descriptor) {
    char nothing[64];
    while (read(descriptor, nothing, sizeof nothing) == (ssize_t)sizeof nothing) {}
}

#if POLLER_EPOLL
static void begin_lending(poller *poller, uint64_t deadline) {
    if (poller->lends_again_at && clock_microseconds() < poller->lends_again_at) return;
    poller->lends_again_at = 0;
    pthread_mutex_lock(&poller->lending);
    poller->waits_until = deadline;
    pthread_mutex_unlock(&poller->lending);
}

/* A helper that loses the processor holds up the loop. On a busy machine a thread that computes a lot waits longer for
 * it than the loop would, so the loop then does its own work for a while. */
static void end_lending(poller *poller) {
    if (pthread_mutex_trylock(&poller->lending)) {
        const uint64_t began = clock_microseconds();
        pthread_mutex_lock(&poller->lending);
        const uint64_t now = clock_microseconds(), pause = (now - began) * PAUSE_PER_DELAY;
        if (now - began > HELP_DELAY_MAX_US) poller->lends_again_at = now + (pause < PAUSE_MAX_US ? pause : PAUSE_MAX_US);
    }
    poller->waits_until = 0;
    pthread_mutex_unlock(&poller->lending);
}
#endif

int poller_wait(poller *poller, poller_event *events, size_t capacity, uint64_t deadline) {
    int filled = 0;
#if POLLER_EPOLL
    size_t room = capacity < poller->capacity ? capacity : poller->capacity;
    const int milliseconds = patience(poller, deadline);
    if (milliseconds) begin_lending(poller, deadline);
    const int count = epoll_wait(poller->epoll, poller->ready, (int)room + OWN_DESCRIPTORS, milliseconds);
    const int reason = errno;
    if (milliseconds) end_lending(poller);
    if (count < 0) return (errno = reason) == EINTR ? 0 : -1;
    for (int i = 0; i < count; i++) {
        int descriptor = poller->ready[i].data.fd;
        uint32_t seen = poller->ready[i].events;
        if (descriptor == poller->wake_read || descriptor == poller->alarm) {
            drain(descriptor);
            continue;
        }
        const watched *watch = find(poller, descriptor);
        /* Level-triggered: events that do not fit are reported again. */
        if (!watch || (size_t)filled == capacity) continue;
        events[filled++] =
            (poller_event){watch->token, (seen & EPOLLIN ? POLLER_READ : 0u) | (seen & EPOLLOUT ? POLLER_WRITE : 0u) |
                                             (seen & (EPOLLHUP | EPOLLRDHUP | EPOLLERR) ? POLLER_CLOSED : 0u)};
    }
#else
    int count = poll(poller->polled, (nfds_t)(poller->count + 1), patience(poller, deadline));
    if (count < 0) return errno == EINTR ? 0 : -1;
    if (poller->polled[0].revents) drain(poller->wake_read);
    for (size_t i = 0; i < poller->count && (size_t)filled < capacity; i++) {
        struct pollfd *polled = &poller->polled[1 + (poller->next + i) % poller->count];
        if (!polled->revents) continue;
        uint32_t ready = (polled->revents & POLLIN ? POLLER_READ : 0u) |
                         (polled->revents & POLLOUT ? POLLER_WRITE : 0u) |
                         (polled->revents & (POLLHUP | POLLERR | POLLNVAL) ? POLLER_CLOSED : 0u);
        events[filled++] = (poller_event){poller->by_descriptor[polled->fd].token, ready};
    }
    poller->next++;
#endif
    return filled;
}

void poller_wake(poller *poller) {
    int reason = errno; /* a signal handler must not change the errno of the code that it interrupts */
    ssize_t ignored = write(poller->wake_write, "", 1); /* a full pipe wakes as well */
    (void)ignored;
    errno = reason;
}

int poller_help(poller *poller, poller_work work, void *context) {
    if (pthread_mutex_trylock(&poller->lending)) return 0;
    const uint64_t waits_until = poller->waits_until;
    const int is_too_late = waits_until && work(context) < waits_until;
    if (is_too_late) poller->waits_until = 0; /* it has work of its own now */
    pthread_mutex_unlock(&poller->lending);
    if (is_too_late) poller_wake(poller);
    return waits_until != 0;
}

void poller_set_work(poller *poller, poller_work work, void *context) {
    poller->work = work;
    poller->context = context;
}

/* A write of TLS to a dead peer raises SIGPIPE. Python ignores that, but a script may restore the default. */
static int would_sigpipe_kill(void) {
    struct sigaction action;
    return sigaction(SIGPIPE, NULL, &action) || action.sa_handler == SIG_DFL;
}

void poller_nudge(poller *poller) {
    if (!poller->work || would_sigpipe_kill() || !poller_help(poller, poller->work, poller->context)) poller_wake(poller);
}
