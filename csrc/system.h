/* What differs between operating systems, for all native code. quorate/_process/system.py does the same for Python.
 *
 * Linux has its own calls for many jobs, and every other system gets a fallback from POSIX. QUORATE_PORTABLE selects
 * these fallbacks on Linux too, so that the tests can run them. The lines under __APPLE__ cannot run there, so they are
 * kept few. No other file asks which system it is compiled for.
 *
 * Include this file before the headers of the C library, which otherwise hide the calls of Linux. */
#ifndef QUORATE_SYSTEM_H
#define QUORATE_SYSTEM_H

#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif

#include "base.h"
#include "descriptor.h"

#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

#ifdef __APPLE__
#include <libproc.h>
#include <sys/random.h> /* getentropy, which other systems declare in unistd.h */
#endif
#if defined(__linux__) && defined(__aarch64__)
#include <sys/auxv.h>
#endif

/* Whether the calls of Linux are used. poller.c (epoll) and process.c (process handles) depend on it too. */
#if defined(__linux__) && !defined(QUORATE_PORTABLE)
#define SYSTEM_LINUX 1
#else
#define SYSTEM_LINUX 0
#endif

#ifdef __cplusplus
extern "C" {
#endif

/* ---- Files ------------------------------------------------------------------------------------------------------- */

/* Make the content and the attributes of a file, or the names in a directory, durable. Returns 0, or -1 with errno. */
static inline int system_sync(int descriptor) {
#ifdef __APPLE__
    /* fsync leaves the data in the drive's cache there. It is used only on file systems that lack F_FULLFSYNC, such as
     * SMB. After any other error it could report success for data that is lost. */
    if (fcntl(descriptor, F_FULLFSYNC) != -1) return 0;
    if (errno != ENOTSUP && errno != ENOTTY && errno != EINVAL) return -1;
#endif
    return fsync(descriptor);
}

/* Do the same, but possibly without the attributes that reading does not need. */
static inline int system_sync_data(int descriptor) {
#if SYSTEM_LINUX
    return fdatasync(descriptor);
#else
    return system_sync(descriptor);
#endif
}

/* Allocate the first `size` bytes of a file. Returns 0 or an errno; after EOPNOTSUPP, only writing allocates them. */
static inline int system_allocate(int descriptor, int64_t size) {
#if SYSTEM_LINUX
    return posix_fallocate(descriptor, 0, size);
#else
    (void)descriptor, (void)size;
    return EOPNOTSUPP;
#endif
}

/* Let the first `size` bytes of a file read as zeros, without writing them. Their blocks stay allocated. Returns 0 or an
 * errno, which is EOPNOTSUPP on many file systems. */
static inline int system_clear(int descriptor, int64_t size) {
#if SYSTEM_LINUX
    enum { ZERO_RANGE = 0x10 }; /* FALLOC_FL_ZERO_RANGE, which musl does not define */
    return fallocate(descriptor, ZERO_RANGE, 0, size) == 0 ? 0 : errno;
#else
    (void)descriptor, (void)size;
    return EOPNOTSUPP;
#endif
}

/* Let the disk begin to write a part of a file, where that is possible. Waits for nothing, and promises nothing. */
static inline void system_start_writing(int descriptor, int64_t offset, int64_t size) {
#if SYSTEM_LINUX
    sync_file_range(descriptor, offset, size, SYNC_FILE_RANGE_WRITE);
#else
    (void)descriptor, (void)offset, (void)size;
#endif
}

/* Return whether a file has no name, and no other descriptor in any process. Returns 0 if that is not known. */
static inline int system_is_last_use(int descriptor) {
#if SYSTEM_LINUX
    struct stat file;
    if (fstat(descriptor, &file) != 0 || file.st_nlink != 0) return 0;
    /* Only the sole user of a file gets this lease. If another comes, the signal is one that ends no process. */
    if (fcntl(descriptor, F_SETSIG, SIGURG) != 0 || fcntl(descriptor, F_SETLEASE, F_WRLCK) != 0) return 0;
    return fcntl(descriptor, F_SETLEASE, F_UNLCK) == 0;
#else
    (void)descriptor;
    return 0;
#endif
}

/* Return the free bytes on the file system of a descriptor; 0 if the system does not report them. */
static inline uint64_t system_free_bytes(int descriptor) {
    struct statvfs disk;
    return fstatvfs(descriptor, &disk) == 0 ? (uint64_t)disk.f_bavail * disk.f_frsize : 0;
}

/* Drop the system's copy of a synced file, where that is possible, so that the next read comes from the disk. */
static inline void system_forget_cached(int descriptor) {
#if SYSTEM_LINUX
    posix_fadvise(descriptor, 0, 0, POSIX_FADV_DONTNEED);
#else
    (void)descriptor;
#endif
}

/* Return the close-on-exec descriptor of a new file without a name, or -1 with errno. */
static inline int system_anonymous_file(void) {
#if SYSTEM_LINUX
    return descriptor_above_standard(memfd_create("quorate-snapshot", MFD_CLOEXEC));
#else
    const char *folder = getenv("TMPDIR");
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/quorate-XXXXXX", folder && *folder ? folder : "/tmp");
    int descriptor = mkstemp(path);
    if (descriptor < 0) return -1;
    unlink(path);
    fcntl(descriptor, F_SETFD, FD_CLOEXEC);
    return descriptor_above_standard(descriptor);
#endif
}

/* ---- Memory ------------------------------------------------------------------------------------------------------ */

/* Return new memory that munmap frees, or NULL. A page takes memory when it is first written. */
static inline void *system_map(size_t size) {
    void *memory = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (memory == MAP_FAILED) return NULL;
#if SYSTEM_LINUX
    madvise(memory, size, MADV_NOHUGEPAGE); /* a huge page would keep 2 MiB for each byte that is in use */
#endif
    return memory;
}

/* Give the whole pages within a range back to the system. They may be used again, but their content is lost. */
static inline void system_discard(void *start, size_t size) {
    const uintptr_t page = (uintptr_t)sysconf(_SC_PAGESIZE);
    const uintptr_t first = ((uintptr_t)start + page - 1) & ~(page - 1), end = ((uintptr_t)start + size) & ~(page - 1);
#ifdef __APPLE__
    if (first < end) madvise((void *)first, end - first, MADV_FREE);
#else
    if (first < end) madvise((void *)first, end - first, MADV_DONTNEED);
#endif
}

/* ---- Pipes and sockets ------------------------------------------------------------------------------------------- */

/* These three are pipe, socket and accept. Linux makes the new descriptors close-on-exec in the same step, so that a
 * program that another thread starts cannot inherit them. The caller sets that flag again for the other systems. */
#if SYSTEM_LINUX
static inline int system_pipe(int ends[2]) { return pipe2(ends, O_CLOEXEC); }
static inline int system_socket(int family) { return socket(family, SOCK_STREAM | SOCK_CLOEXEC, 0); }
static inline int system_accept(int listener, struct sockaddr *from, socklen_t *size) {
    return accept4(listener, from, size, SOCK_CLOEXEC);
}
#else
static inline int system_pipe(int ends[2]) { return pipe(ends); }
static inline int system_socket(int family) { return socket(family, SOCK_STREAM, 0); }
static inline int system_accept(int listener, struct sockaddr *from, socklen_t *size) {
    return accept(listener, from, size);
}
#endif

/* SYSTEM_SEND_FLAGS and system_prevent_sigpipe together keep a write to a closed socket from raising SIGPIPE.
 * SYSTEM_TCP_IDLE is the option for the seconds before the first keepalive probe. SYSTEM_TCP_UNACKNOWLEDGED limits how
 * long sent data may stay unacknowledged, in units of SYSTEM_TCP_UNACKNOWLEDGED_MS. */
#ifdef __APPLE__
enum { SYSTEM_SEND_FLAGS = 0, SYSTEM_TCP_IDLE = TCP_KEEPALIVE };
enum { SYSTEM_TCP_UNACKNOWLEDGED = TCP_RXT_CONNDROPTIME, SYSTEM_TCP_UNACKNOWLEDGED_MS = 1000 };
static inline void system_prevent_sigpipe(int descriptor) {
    int on = 1;
    setsockopt(descriptor, SOL_SOCKET, SO_NOSIGPIPE, &on, sizeof on);
}
#else
enum { SYSTEM_SEND_FLAGS = MSG_NOSIGNAL, SYSTEM_TCP_IDLE = TCP_KEEPIDLE };
enum { SYSTEM_TCP_UNACKNOWLEDGED = TCP_USER_TIMEOUT, SYSTEM_TCP_UNACKNOWLEDGED_MS = 1 };
static inline void system_prevent_sigpipe(int descriptor) { (void)descriptor; }
#endif

/* ---- Clocks and threads ------------------------------------------------------------------------------------------ */

/* A clock that never goes back, and that continues while the machine is suspended. */
#ifdef __APPLE__
#define SYSTEM_LEASE_CLOCK CLOCK_MONOTONIC_RAW
#else
#define SYSTEM_LEASE_CLOCK CLOCK_BOOTTIME
#endif

static inline struct timespec system_time_plus(struct timespec time, int64_t seconds, int64_t nanoseconds) {
    time.tv_sec += seconds;
    time.tv_nsec += nanoseconds;
    if (time.tv_nsec >= 1000000000) time.tv_sec++, time.tv_nsec -= 1000000000;
    if (time.tv_nsec < 0) time.tv_sec--, time.tv_nsec += 1000000000;
    return time;
}

/* Return a deadline for condition_wait_until. It does not move when the time of day is set. */
static inline struct timespec seconds_from_now(double seconds) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return system_time_plus(now, (int64_t)seconds, (int64_t)((seconds - (double)(int64_t)seconds) * 1e9));
}

/* Initialize a condition for condition_wait_until. */
static inline void condition_init(pthread_cond_t *condition) {
    pthread_condattr_t attributes;
    pthread_condattr_init(&attributes);
#if SYSTEM_LINUX
    pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
#endif
    pthread_cond_init(condition, &attributes);
    pthread_condattr_destroy(&attributes);
}

/* Wait as pthread_cond_timedwait does, until a result of seconds_from_now. Returns 0 or ETIMEDOUT. */
static inline int condition_wait_until(pthread_cond_t *condition, pthread_mutex_t *lock, const struct timespec *until) {
#if SYSTEM_LINUX
    return pthread_cond_timedwait(condition, lock, until);
#else
    /* The conditions of macOS take only a time of day, which they turn into a duration at once. */
    struct timespec now, day;
    clock_gettime(CLOCK_MONOTONIC, &now);
    clock_gettime(CLOCK_REALTIME, &day);
    day = system_time_plus(day, until->tv_sec - now.tv_sec, until->tv_nsec - now.tv_nsec);
    return pthread_cond_timedwait(condition, lock, &day);
#endif
}

/* The stack that glibc usually gives a thread. macOS gives 512 KiB and musl 128 KiB, which is too little for the Python
 * code that the threads of a node call. Only the pages that a thread uses take memory. */
enum { SYSTEM_STACK_BYTES_MIN = 8 << 20 };

/* Start a thread that receives no signals, because those are for Python's threads. Returns 0 or an errno. */
static inline int system_thread_start(pthread_t *thread, void *(*run)(void *), void *argument) {
    pthread_attr_t attributes;
    size_t stack_bytes = 0;
    sigset_t all, before;
    int reason = pthread_attr_init(&attributes);
    if (reason) return reason;
    pthread_attr_getstacksize(&attributes, &stack_bytes);
    if (stack_bytes < SYSTEM_STACK_BYTES_MIN) pthread_attr_setstacksize(&attributes, SYSTEM_STACK_BYTES_MIN);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before); /* the thread inherits the mask */
    reason = pthread_create(thread, &attributes, run, argument);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_attr_destroy(&attributes);
    return reason;
}

/* Give a thread a name of at most 15 bytes for tools such as top, where the system allows it. */
static inline void system_thread_name(pthread_t thread, const char *name) {
#if SYSTEM_LINUX
    pthread_setname_np(thread, name);
#else
    (void)thread, (void)name;
#endif
}

/* ---- The process and its machine --------------------------------------------------------------------------------- */

/* Return the memory that this process occupies; 0 if the system does not report it. */
static inline uint64_t system_resident_bytes(void) {
#ifdef __APPLE__
    struct proc_taskinfo task;
    return proc_pidinfo(getpid(), PROC_PIDTASKINFO, 0, &task, sizeof task) > 0 ? task.pti_resident_size : 0;
#else
    unsigned long long pages = 0;
    FILE *file = fopen("/proc/self/statm", "re");
    if (!file) return 0;
    if (fscanf(file, "%*u %llu", &pages) != 1) pages = 0;
    fclose(file);
    return pages * (uint64_t)sysconf(_SC_PAGESIZE);
#endif
}

#ifdef __aarch64__
/* Return whether the processor has the CRC32 instructions. Those of Apple all have them. */
static inline int system_has_arm_crc32(void) {
#if defined(__ARM_FEATURE_CRC32)
    return 1;
#elif defined(__linux__)
    return (getauxval(AT_HWCAP) & (1 << 7)) != 0; /* HWCAP_CRC32 */
#else
    return 0;
#endif
}
#endif

#ifdef __cplusplus
}
#endif
#endif
