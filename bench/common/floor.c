/* The floor under a durable put on three nodes: what the hardware takes when there is no protocol.
 *
 * A client, a leader and two followers are processes that talk TCP on loopback. A record is durable when two of the three
 * nodes have written it to a zero-filled file of their own and fdatasync has returned. The leader writes in a separate thread,
 * in parallel with the followers. All waiting records go into one write (group commit).
 *
 *   cc -O2 -o floor bench/common/floor.c -lpthread && ./floor WINDOW COUNT BYTES [DIR]
 *
 * Prints one line of JSON: window, count, bytes, rate (1/s), p50_us and p99_us of the commits; sync_p50_us and sync_p99_us of
 * the disk alone; echo_p50_us of the round trip alone.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { FILE_BYTES = 8 << 20, BUFFER = 8 << 20, PROBES = 200 };

static size_t record = 128;
static const char *folder = ".";

static void fail(const char *what) {
    fprintf(stderr, "floor: %s: %s\n", what, strerror(errno));
    exit(1);
}

static uint64_t microseconds(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000u + (uint64_t)t.tv_nsec / 1000u;
}

static int ascending(const void *a, const void *b) {
    uint64_t x = *(const uint64_t *)a, y = *(const uint64_t *)b;
    return (x > y) - (x < y);
}

static uint64_t quantile(uint64_t *times, size_t count, double q) {
    qsort(times, count, sizeof *times, ascending);
    return times[(size_t)((double)(count - 1) * q)];
}

/* Sockets ------------------------------------------------------------------------------------------------------------ */

static int no_delay(int s) {
    int on = 1;
    if (setsockopt(s, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on)) fail("TCP_NODELAY");
    return s;
}

static int listener(uint16_t *port) {
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t size = sizeof at;
    int s = socket(AF_INET, SOCK_STREAM, 0);
    if (s < 0 || bind(s, (struct sockaddr *)&at, size) || listen(s, 4) || getsockname(s, (struct sockaddr *)&at, &size)) fail("listen");
    *port = ntohs(at.sin_port);
    return s;
}

static int dial(uint16_t port) {
    struct sockaddr_in to = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    int s = socket(AF_INET, SOCK_STREAM, 0);
    if (s < 0 || connect(s, (struct sockaddr *)&to, sizeof to)) fail("connect");
    return no_delay(s);
}

static int accept_one(int s) {
    int result = accept(s, NULL, NULL);
    if (result < 0) fail("accept");
    return no_delay(result);
}

static void send_all(int s, const void *bytes, size_t size) {
    for (const char *at = bytes; size;) {
        ssize_t done = send(s, at, size, MSG_NOSIGNAL);
        if (done <= 0) exit(0); /* the other side has closed the connection */
        at += done;
        size -= (size_t)done;
    }
}

/* Append to the `*have` bytes in `into`. Exit when the other side closes the connection. */
static void receive_some(int s, char *into, size_t *have) {
    ssize_t done = recv(s, into + *have, BUFFER - *have, 0);
    if (done <= 0) exit(0);
    *have += (size_t)done;
}

/* Disk --------------------------------------------------------------------------------------------------------------- */

static int zeroed_file(void) {
    char path[4096];
    static char zeros[1 << 20];
    snprintf(path, sizeof path, "%s/floor-%d.tmp", folder, (int)getpid());
    int fd = open(path, O_CREAT | O_RDWR | O_TRUNC | O_CLOEXEC, 0600);
    if (fd < 0) fail(path);
    unlink(path);
    for (int i = 0; i < FILE_BYTES / (1 << 20); i++)
        if (write(fd, zeros, sizeof zeros) != (ssize_t)sizeof zeros) fail("filling the file");
    if (fsync(fd)) fail("fsync");
    return fd;
}

static void durable_write(int fd, const char *bytes, size_t size, off_t *at) {
    if (*at + (off_t)size > FILE_BYTES) *at = 0;
    if (pwrite(fd, bytes, size, *at) != (ssize_t)size || fdatasync(fd)) fail("write");
    *at += (off_t)size;
}

/* The three nodes ---------------------------------------------------------------------------------------------------- */

static void follow(int s, int fd) {
    char *bytes = malloc(BUFFER);
    size_t have = 0;
    uint64_t written = 0;
    off_t at = 0;
    int leader = accept_one(s);
    for (;;) {
        receive_some(leader, bytes, &have);
        size_t whole = have - have % record;
        if (!whole) continue;
        durable_write(fd, bytes, whole, &at);
        written += whole / record;
        send_all(leader, &written, sizeof written);
        memmove(bytes, bytes + whole, have -= whole);
    }
}

static struct {
    pthread_mutex_t lock;
    pthread_cond_t filled;
    char *waiting;
    size_t size;
    int wake, fd;
} queue = {.lock = PTHREAD_MUTEX_INITIALIZER, .filled = PTHREAD_COND_INITIALIZER};

static void *disk(void *unused) {
    char *taken = malloc(BUFFER);
    uint64_t written = 0;
    off_t at = 0;
    for (;;) {
        pthread_mutex_lock(&queue.lock);
        while (!queue.size) pthread_cond_wait(&queue.filled, &queue.lock);
        size_t size = queue.size;
        char *swap = taken;
        taken = queue.waiting;
        queue.waiting = swap;
        queue.size = 0;
        pthread_mutex_unlock(&queue.lock);
        durable_write(queue.fd, taken, size, &at);
        written += size / record;
        send_all(queue.wake, &written, sizeof written);
    }
    return unused;
}

static uint64_t second_of_three(const uint64_t v[3]) {
    uint64_t low = v[0] < v[1] ? v[0] : v[1], high = v[0] < v[1] ? v[1] : v[0];
    return v[2] < low ? low : v[2] > high ? high : v[2];
}

static void lead(int s, int fd, const uint16_t ports[2]) {
    int pair[2];
    pthread_t thread;
    char *bytes = malloc(BUFFER);
    char partial[3][sizeof(uint64_t)];
    size_t have = 0, got[3] = {0, 0, 0};
    uint64_t durable[3] = {0, 0, 0}, committed = 0;
    if (socketpair(AF_UNIX, SOCK_STREAM, 0, pair)) fail("socketpair");
    queue.waiting = malloc(BUFFER);
    queue.wake = pair[1];
    queue.fd = fd;
    pthread_create(&thread, NULL, disk, NULL);
    struct pollfd p[4] = {{pair[0], POLLIN, 0}, {dial(ports[0]), POLLIN, 0}, {dial(ports[1]), POLLIN, 0}, {-1, POLLIN, 0}};
    p[3].fd = accept_one(s);
    while (poll(p, 4, -1) >= 0) {
        if (p[3].revents) {
            receive_some(p[3].fd, bytes, &have);
            size_t whole = have - have % record;
            if (whole) {
                pthread_mutex_lock(&queue.lock);
                memcpy(queue.waiting + queue.size, bytes, whole);
                queue.size += whole;
                pthread_cond_signal(&queue.filled);
                pthread_mutex_unlock(&queue.lock);
                for (int i = 1; i <= 2; i++) send_all(p[i].fd, bytes, whole);
                memmove(bytes, bytes + whole, have -= whole);
            }
        }
        for (int i = 0; i < 3; i++) {
            if (!p[i].revents) continue;
            ssize_t done = recv(p[i].fd, partial[i] + got[i], sizeof(uint64_t) - got[i], 0);
            if (done <= 0) exit(0);
            if ((got[i] += (size_t)done) < sizeof(uint64_t)) continue;
            memcpy(&durable[i], partial[i], sizeof(uint64_t));
            got[i] = 0;
        }
        uint64_t now = second_of_three(durable);
        if (now > committed) send_all(p[3].fd, &now, sizeof now), committed = now;
    }
}

/* The measurement ---------------------------------------------------------------------------------------------------- */

/* Commit `count` records after the `earlier` ones of this connection, and store the microseconds of each in `times`. */
static void commit_records(int s, size_t earlier, size_t window, size_t count, uint64_t *times) {
    uint64_t *sent = calloc(count, sizeof *sent);
    char *one = calloc(window, record);
    size_t out = 0, done = 0;
    while (done < count) {
        size_t more = window - (out - done);
        if (more > count - out) more = count - out;
        if (more) {
            uint64_t now = microseconds();
            for (size_t i = 0; i < more; i++) sent[out + i] = now;
            out += more;
            send_all(s, one, more * record);
        }
        uint64_t committed;
        if (recv(s, &committed, sizeof committed, MSG_WAITALL) != sizeof committed) fail("the leader");
        uint64_t now = microseconds();
        for (; done < committed - earlier; done++) times[done] = now - sent[done];
    }
    free(sent);
    free(one);
}

static pid_t child(void) {
    pid_t result = fork();
    if (result < 0) fail("fork");
    if (result == 0) prctl(PR_SET_PDEATHSIG, SIGKILL);
    return result;
}

int main(int argc, char **argv) {
    if (argc < 4) return fprintf(stderr, "floor WINDOW COUNT BYTES [DIR]\n"), 2;
    size_t window = strtoul(argv[1], NULL, 10), count = strtoul(argv[2], NULL, 10);
    record = strtoul(argv[3], NULL, 10);
    if (argc > 4) folder = argv[4];
    if (!window || !count || record < 1 || window * record > BUFFER / 2) return fprintf(stderr, "floor: out of range\n"), 2;
    uint16_t port[4];
    int s[4];
    for (int i = 0; i < 4; i++) s[i] = listener(&port[i]);

    /* The disk alone, and the round trip alone. */
    uint64_t probe[PROBES], echo[PROBES];
    char *bytes = calloc(1, record);
    off_t at = 0;
    int fd = zeroed_file();
    for (int i = 0; i < PROBES; i++) {
        uint64_t begin = microseconds();
        durable_write(fd, bytes, record, &at);
        probe[i] = microseconds() - begin;
    }
    close(fd);
    if (child() == 0) {
        char *got = malloc(BUFFER);
        for (int c = accept_one(s[3]);;) {
            size_t have = 0;
            receive_some(c, got, &have);
            send_all(c, got, have);
        }
    }
    int c = dial(port[3]);
    for (int i = 0; i < PROBES; i++) {
        uint64_t begin = microseconds();
        send_all(c, bytes, record);
        if (recv(c, bytes, record, MSG_WAITALL) != (ssize_t)record) fail("echo");
        echo[i] = microseconds() - begin;
    }
    close(c);

    /* Filling the files and starting the processes are not part of the measurement. */
    uint64_t *times = malloc((count + window) * sizeof *times);
    int files[3];
    for (int i = 0; i < 3; i++) files[i] = zeroed_file();
    for (int i = 0; i < 2; i++)
        if (child() == 0) follow(s[i], files[i]);
    if (child() == 0) lead(s[2], files[2], port);
    c = dial(port[2]);
    commit_records(c, 0, window, window, times);
    uint64_t begin = microseconds();
    commit_records(c, window, window, count, times);
    uint64_t took = microseconds() - begin;
    close(c);
    while (wait(NULL) > 0) {}
    double rate = (double)count * 1e6 / (double)took;
    uint64_t p50 = quantile(times, count, 0.5), p99 = quantile(times, count, 0.99);
    uint64_t sync50 = quantile(probe, PROBES, 0.5), sync99 = quantile(probe, PROBES, 0.99), echo50 = quantile(echo, PROBES, 0.5);
    printf("{\"window\": %zu, \"count\": %zu, \"bytes\": %zu, \"rate\": %.0f, \"p50_us\": %llu, \"p99_us\": %llu, "
           "\"sync_p50_us\": %llu, \"sync_p99_us\": %llu, \"echo_p50_us\": %llu}\n",
           window, count, record, rate, (unsigned long long)p50, (unsigned long long)p99, (unsigned long long)sync50,
           (unsigned long long)sync99, (unsigned long long)echo50);
    return 0;
}
