/* The calls that differ between systems: files, timed waits, and the stack and the signals of new threads. */
#include "../system.h"

#include <assert.h>
#include <sys/stat.h>

static void test_files(void) {
    struct stat status;
    char bytes[4];
    int file = system_anonymous_file();
    assert(file > STDERR_FILENO && fcntl(file, F_GETFD) & FD_CLOEXEC);
    assert(fstat(file, &status) == 0 && status.st_nlink == 0);
    int reason = system_allocate(file, 8192);
    assert(reason == (SYSTEM_LINUX ? 0 : EOPNOTSUPP));
    assert(write(file, "word", 4) == 4 && system_sync_data(file) == 0 && system_sync(file) == 0);
    system_forget_cached(file);
    assert(pread(file, bytes, 4, 0) == 4 && !memcmp(bytes, "word", 4));
    close(file);
    assert(system_sync(file) == -1 && errno == EBADF);
    assert(system_sync_data(file) == -1 && errno == EBADF);
    int folder = open(".", O_RDONLY | O_DIRECTORY);
    assert(folder >= 0 && system_sync(folder) == 0);
}

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t changed;
static int is_signaled;

static int has_passed(struct timespec time) {
    struct timespec now = seconds_from_now(0);
    return now.tv_sec > time.tv_sec || (now.tv_sec == time.tv_sec && now.tv_nsec >= time.tv_nsec);
}

static void *signal_change(void *nothing) {
    pthread_mutex_lock(&lock);
    is_signaled = 1;
    pthread_cond_signal(&changed);
    pthread_mutex_unlock(&lock);
    return nothing;
}

static void test_waits(void) {
    const double waits[] = {-3.7, -0.999999, 0, 0.02};
    pthread_t thread;
    condition_init(&changed);
    pthread_mutex_lock(&lock);
    for (size_t i = 0; i < sizeof waits / sizeof *waits; i++) {
        struct timespec until = seconds_from_now(waits[i]);
        int result;
        while (!(result = condition_wait_until(&changed, &lock, &until))) {}
        assert(result == ETIMEDOUT && has_passed(system_time_plus(until, 0, -1000000)));
    }
    struct timespec far = seconds_from_now(3600.999999);
    assert(system_thread_start(&thread, signal_change, NULL) == 0);
    while (!is_signaled) assert(condition_wait_until(&changed, &lock, &far) == 0);
    pthread_mutex_unlock(&lock);
    pthread_join(thread, NULL);
}

static int blocks_interrupts(void) {
    sigset_t blocked;
    pthread_sigmask(SIG_BLOCK, NULL, &blocked);
    return sigismember(&blocked, SIGINT);
}

static void *use_stack(void *argument) {
    volatile char large[SYSTEM_STACK_BYTES_MIN / 4 * 3];
    for (size_t i = sizeof large; i; i -= 1024) large[i - 1] = 1; /* from the top, so that the guard page is hit */
    return large[sizeof large - 1] && blocks_interrupts() ? argument : NULL;
}

static void test_threads(void) {
    pthread_t thread;
    void *result = NULL;
#ifdef __GLIBC__ /* give threads the small stack of musl by default */
    pthread_attr_t small;
    assert(!pthread_attr_init(&small) && !pthread_attr_setstacksize(&small, 128 << 10));
    assert(!pthread_setattr_default_np(&small));
#endif
    assert(system_thread_start(&thread, use_stack, &thread) == 0 && !blocks_interrupts());
    assert(pthread_join(thread, &result) == 0 && result == &thread);
}

int main(void) {
    test_files();
    test_waits();
    test_threads();
    assert(system_resident_bytes() > 0);
    return 0;
}
