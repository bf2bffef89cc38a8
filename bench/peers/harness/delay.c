/* Delays IP packets: creates a TUN device, and writes each packet that is routed to it back after a fixed time.
 *
 *   delay DEVICE MICROSECONDS
 *
 * Prints one line when the device exists, and exits when its standard input ends. network.py sets up the routes.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { PACKET_BYTES_MAX = 65536, NANOSECONDS = 1000000000 };

/* All packets have the same delay, so a queue keeps them in the order of their deadlines. TCP's windows bound its length. */
struct packet {
    struct packet *next;
    int64_t due_ns;
    size_t size;
    char bytes[];
};

static _Noreturn void fail(const char *action) {
    perror(action);
    exit(1);
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * NANOSECONDS + now.tv_nsec;
}

int main(int argc, char **argv) {
    static char buffer[PACKET_BYTES_MAX];
    if (argc != 3) return fprintf(stderr, "usage: delay DEVICE MICROSECONDS\n"), 2;
    const int64_t delay_ns = atoll(argv[2]) * 1000;
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
    snprintf(request.ifr_name, sizeof request.ifr_name, "%s", argv[1]);
    const int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) < 0) fail("delay: /dev/net/tun");
    prctl(PR_SET_TIMERSLACK, 1); /* by default, the kernel may wake a thread 50 µs late */
    puts("ready");
    fflush(stdout);

    struct packet *first = NULL, *last = NULL;
    struct pollfd inputs[] = {{.fd = device, .events = POLLIN}, {.fd = STDIN_FILENO, .events = POLLIN}};
    while (!inputs[1].revents) {
        const ssize_t size = read(device, buffer, sizeof buffer);
        if (size > 0) {
            struct packet *packet = malloc(sizeof *packet + (size_t)size);
            if (!packet) fail("delay: malloc");
            *packet = (struct packet){.due_ns = now_ns() + delay_ns, .size = (size_t)size};
            memcpy(packet->bytes, buffer, packet->size);
            *(first ? &last->next : &first) = packet;
            last = packet;
        }
        const int64_t wait_ns = first ? first->due_ns - now_ns() : NANOSECONDS;
        if (wait_ns <= 0) {
            struct packet *packet = first;
            first = packet->next;
            if (write(device, packet->bytes, packet->size) < 0) fail("delay: write");
            free(packet);
        } else if (size <= 0) {
            ppoll(inputs, 2, &(struct timespec){wait_ns / NANOSECONDS, wait_ns % NANOSECONDS}, NULL);
        }
    }
    return 0;
}
