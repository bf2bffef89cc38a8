"""The system calls that several packages use. csrc/system.h describes those that differ between systems."""

from libc.stdint cimport int64_t, uint64_t


cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_t:
        pass
    ctypedef struct pthread_mutex_t:
        pass
    ctypedef struct pthread_cond_t:
        pass
    int pthread_join(pthread_t thread, void **result)
    int pthread_mutex_init(pthread_mutex_t *mutex, const void *attributes)
    int pthread_mutex_destroy(pthread_mutex_t *mutex)
    int pthread_mutex_lock(pthread_mutex_t *mutex)
    int pthread_mutex_unlock(pthread_mutex_t *mutex)
    int pthread_cond_destroy(pthread_cond_t *condition)
    int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *lock)
    int pthread_cond_signal(pthread_cond_t *condition)
    int pthread_cond_broadcast(pthread_cond_t *condition)

cdef extern from "<time.h>" nogil:
    ctypedef struct timespec:
        int64_t tv_sec
        int64_t tv_nsec
    enum:
        CLOCK_MONOTONIC
        CLOCK_REALTIME
    int clock_gettime(int clock, timespec *time)

cdef extern from "<unistd.h>" nogil:
    int getpid()
    int c_close "close"(int fd)
    int64_t c_read "read"(int fd, void *into, size_t size)
    int64_t c_write "write"(int fd, const void *data, size_t size)
    int usleep(unsigned int microseconds)

cdef extern from "<fcntl.h>" nogil:
    enum:
        O_RDONLY
        F_DUPFD_CLOEXEC
    int fcntl(int fd, int command, int argument)

cdef extern from "system.h" nogil:
    const bint SYSTEM_LINUX
    int getentropy(void *bytes, size_t size)
    int system_sync(int fd)
    int system_sync_data(int fd)
    int system_allocate(int fd, int64_t size)
    int system_clear(int fd, int64_t size)
    void system_start_writing(int fd, int64_t offset, int64_t size)
    bint system_is_last_use(int fd)
    uint64_t system_free_bytes(int fd)
    void system_forget_cached(int fd)
    int system_anonymous_file()
    timespec seconds_from_now(double seconds)
    void condition_init(pthread_cond_t *condition)
    int condition_wait_until(pthread_cond_t *condition, pthread_mutex_t *lock, const timespec *until)
    int system_thread_start(pthread_t *thread, void *(*run)(void *) noexcept nogil, void *argument)
    void system_thread_name(pthread_t thread, const char *name)
    uint64_t system_resident_bytes()
