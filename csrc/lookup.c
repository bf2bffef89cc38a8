/* The threads and results of lookup.h. */
#include "system.h"

#include "lookup.h"

#include <netdb.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

struct lookup {
    pthread_mutex_t lock;
    void (*done)(void *context);
    void *context;
    int over;      /* the result is there; the thread does not use the lookup after it has released the lock */
    int abandoned; /* the thread has to free the lookup */
    int reason;
    int count;
    net_address found[LOOKUP_FOUND_MAX];
    char port[8];
    char host[LOOKUP_HOST_MAX + 1];
};

static void destroy(lookup *request) {
    pthread_mutex_destroy(&request->lock);
    free(request);
}

/* Return a number that differs from one lookup to the next. */
static size_t varying_number(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (size_t)now.tv_nsec / 1000;
}

static void *run(void *context) {
    lookup *request = context;
    system_thread_name(pthread_self(), "quorate-lookup");
    struct addrinfo hints = {.ai_family = AF_UNSPEC, .ai_socktype = SOCK_STREAM, .ai_flags = AI_NUMERICSERV};
    struct addrinfo *list = NULL;
    int reason = getaddrinfo(request->host, request->port, &hints, &list);
    int count = 0;
    net_address addresses[LOOKUP_FOUND_MAX];
    size_t total = 0, position = varying_number();
    for (struct addrinfo *info = reason ? NULL : list; info; info = info->ai_next) total++;
    /* If not all addresses fit, each lookup takes another part. The resolver may always put the same dead ones first. */
    for (struct addrinfo *info = reason ? NULL : list; info; info = info->ai_next) {
        if (position++ % total >= LOOKUP_FOUND_MAX || info->ai_addrlen > sizeof addresses->storage) continue;
        memset(&addresses[count], 0, sizeof *addresses);
        memcpy(&addresses[count].storage, info->ai_addr, info->ai_addrlen);
        addresses[count++].length = (uint32_t)info->ai_addrlen;
    }
    if (list) freeaddrinfo(list);
    pthread_mutex_lock(&request->lock);
    int abandoned = request->abandoned;
    if (!abandoned) {
        memcpy(request->found, addresses, (size_t)count * sizeof *addresses);
        request->count = count;
        request->reason = reason ? reason : count ? 0 : EAI_NONAME;
        request->over = 1;
        request->done(request->context);
    }
    pthread_mutex_unlock(&request->lock);
    if (abandoned) destroy(request);
    return NULL;
}

lookup *lookup_start(const char *host, uint16_t port, void (*done)(void *context), void *context) {
    size_t length = strlen(host);
    if (length == 0 || length > LOOKUP_HOST_MAX) return NULL;
    lookup *request = calloc(1, sizeof *request);
    if (!request) return NULL;
    memcpy(request->host, host, length + 1);
    snprintf(request->port, sizeof request->port, "%u", (unsigned)port);
    request->done = done;
    request->context = context;
    pthread_mutex_init(&request->lock, NULL);
    pthread_t thread;
    if (system_thread_start(&thread, run, request)) {
        destroy(request);
        return NULL;
    }
    pthread_detach(thread);
    return request;
}

int lookup_take(lookup *request, net_address *addresses, size_t capacity, int *reason) {
    pthread_mutex_lock(&request->lock);
    int result = LOOKUP_PENDING;
    if (request->over) {
        result = request->count < (int)capacity ? request->count : (int)capacity;
        memcpy(addresses, request->found, (size_t)result * sizeof *addresses);
        *reason = request->reason;
    }
    pthread_mutex_unlock(&request->lock);
    return result;
}

void lookup_free(lookup *request) {
    if (!request) return;
    pthread_mutex_lock(&request->lock);
    int over = request->over;
    request->abandoned = 1;
    pthread_mutex_unlock(&request->lock);
    if (over) destroy(request);
}

const char *lookup_text(int reason) { return gai_strerror(reason); }
