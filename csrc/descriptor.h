/* Keeps files and sockets off the descriptors 0, 1 and 2.
 *
 * A program may close its standard streams. The next files that it opens then get their numbers, and anything that a
 * library prints afterwards would be written into the log, or sent to another node. net.h, poller.h, process.h,
 * secret.h and the write-ahead log open their descriptors through this file. */
#ifndef QUORATE_DESCRIPTOR_H
#define QUORATE_DESCRIPTOR_H

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <sys/resource.h>
#include <unistd.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Return a descriptor above 2 for the same file: `descriptor` itself, or a close-on-exec duplicate that replaces it.
 * Returns -1 for -1, so that the result of open() can be passed on. If the process has no free descriptor, closes
 * `descriptor` and returns -1 with errno. */
static inline int descriptor_above_standard(int descriptor) {
    if (descriptor < 0 || descriptor > STDERR_FILENO) return descriptor;
    int duplicate = fcntl(descriptor, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
    int reason = errno;
    close(descriptor);
    errno = reason;
    return duplicate;
}

/* poll(2) takes at most OPEN_MAX descriptors on systems that define it, as macOS does. */
#ifdef OPEN_MAX
enum { DESCRIPTORS_MAX = OPEN_MAX };
#else
enum { DESCRIPTORS_MAX = INT_MAX };
#endif

/* Return how many descriptors the process may have open, at most DESCRIPTORS_MAX. */
static inline unsigned descriptor_limit(void) {
    struct rlimit limit;
    if (getrlimit(RLIMIT_NOFILE, &limit) || limit.rlim_cur > DESCRIPTORS_MAX) return DESCRIPTORS_MAX;
    return (unsigned)limit.rlim_cur;
}

/* Return whether the process has fewer than `spare` free descriptors left. `descriptor` was opened just now: the system
 * assigns the lowest free number, so only those above it are left. */
static inline int descriptor_is_among_last(int descriptor, unsigned spare) {
    return (unsigned)descriptor + spare >= descriptor_limit();
}

#ifdef __cplusplus
}
#endif
#endif
