/* The sockets of net.h. */
#include "system.h"

#include "net.h"

#include "descriptor.h"

#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/un.h>
#include <unistd.h>

int net_address_ip(net_address *address, const char *host, uint16_t port, uint32_t scope) {
    memset(address, 0, sizeof *address);
    struct sockaddr_in v4 = {.sin_family = AF_INET, .sin_port = htons(port)};
    struct sockaddr_in6 v6 = {.sin6_family = AF_INET6, .sin6_port = htons(port), .sin6_scope_id = scope};
    if (inet_pton(AF_INET, host, &v4.sin_addr) == 1) {
        memcpy(&address->storage, &v4, sizeof v4);
        address->length = sizeof v4;
    } else if (inet_pton(AF_INET6, host, &v6.sin6_addr) == 1) {
        memcpy(&address->storage, &v6, sizeof v6);
        address->length = sizeof v6;
    } else {
        return EINVAL;
    }
    return 0;
}

int net_address_unix(net_address *address, const char *path, size_t length) {
    struct sockaddr_un unix_address = {.sun_family = AF_UNIX};
    memset(address, 0, sizeof *address);
    if (length >= sizeof unix_address.sun_path) return ENAMETOOLONG;
    memcpy(unix_address.sun_path, path, length);
    memcpy(&address->storage, &unix_address, sizeof unix_address);
    address->length = (uint32_t)sizeof unix_address;
    return 0;
}

/* Set the options of a new socket. Returns 0 or an errno; the caller keeps owning the descriptor. */
static int prepare(int descriptor, int family, int unacknowledged_ms) {
    int on = 1;
    int flags = fcntl(descriptor, F_GETFL);
    if (flags < 0 || fcntl(descriptor, F_SETFL, flags | O_NONBLOCK) || fcntl(descriptor, F_SETFD, FD_CLOEXEC))
        return errno;
    system_prevent_sigpipe(descriptor);
    if (family != AF_UNIX) {
        setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
        /* A host that has vanished sends nothing. The system probes it after a silence, so that its connections end. */
        setsockopt(descriptor, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof on);
        int idle = NET_SILENCE_SECONDS / 2, between = NET_SILENCE_SECONDS / 6, count = 3;
        setsockopt(descriptor, IPPROTO_TCP, SYSTEM_TCP_IDLE, &idle, sizeof idle);
        setsockopt(descriptor, IPPROTO_TCP, TCP_KEEPINTVL, &between, sizeof between);
        setsockopt(descriptor, IPPROTO_TCP, TCP_KEEPCNT, &count, sizeof count);
        int unacknowledged = unacknowledged_ms / SYSTEM_TCP_UNACKNOWLEDGED_MS;
        setsockopt(descriptor, IPPROTO_TCP, SYSTEM_TCP_UNACKNOWLEDGED, &unacknowledged, sizeof unacknowledged);
    }
    return 0;
}

int net_connect(const net_address *to) {
    int family = to->storage.ss_family;
    int descriptor = descriptor_above_standard(system_socket(family));
    if (descriptor < 0) return -errno;
    int reason = prepare(descriptor, family, NET_UNACKNOWLEDGED_MS);
    if (!reason && connect(descriptor, (const struct sockaddr *)&to->storage, to->length) && errno != EINPROGRESS)
        reason = errno;
    if (!reason) return descriptor;
    close(descriptor);
    return -reason;
}

int net_connected(int descriptor) {
    int reason = 0;
    socklen_t size = sizeof reason;
    if (getsockopt(descriptor, SOL_SOCKET, SO_ERROR, &reason, &size)) return errno;
    return reason;
}

int net_accept(int listener) {
    struct sockaddr_storage from = {0}; /* macOS leaves it as it is if the peer has already gone */
    socklen_t size = sizeof from;
    int descriptor;
    do descriptor = system_accept(listener, (struct sockaddr *)&from, &size);
    while (descriptor < 0 && (errno == EINTR || errno == ECONNABORTED));
    if (descriptor < 0) return errno == EWOULDBLOCK ? -EAGAIN : -errno;
    if ((descriptor = descriptor_above_standard(descriptor)) < 0) return -errno;
    int reason = prepare(descriptor, from.ss_family, NET_UNACKNOWLEDGED_ACCEPTED_MS);
    if (!reason) return descriptor;
    close(descriptor);
    return -reason;
}

int64_t net_read(int descriptor, void *into, size_t size) {
    ssize_t done;
    do done = recv(descriptor, into, size, 0);
    while (done < 0 && errno == EINTR);
    if (done > 0) return done;
    if (done == 0) return -EPIPE;
    return errno == EAGAIN || errno == EWOULDBLOCK ? 0 : -errno;
}

int64_t net_write(int descriptor, const void *from, size_t size) {
    ssize_t done;
    do done = send(descriptor, from, size, SYSTEM_SEND_FLAGS);
    while (done < 0 && errno == EINTR);
    if (done >= 0) return done;
    return errno == EAGAIN || errno == EWOULDBLOCK ? 0 : -errno;
}

void net_close(int descriptor) { close(descriptor); }
