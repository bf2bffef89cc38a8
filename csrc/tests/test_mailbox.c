/* Order, bounds and closing. Then four producers and a consumer that sleeps whenever it can: no item is lost,
 * duplicated or reordered within its producer, and no wake-up is missed. */
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>

#include "../mailbox.h"

#define CHECK(condition)                                                        \
    do {                                                                        \
        if (!(condition)) {                                                     \
            fprintf(stderr, "%s:%d: %s\n", __FILE__, __LINE__, #condition);     \
            exit(1);                                                            \
        }                                                                       \
    } while (0)

enum { PRODUCERS = 4, EACH = 10000 };

typedef struct shared {
    mailbox *box;
    sem_t wake; /* stands for the event descriptor of the poller */
} shared;

typedef struct producer {
    shared *with;
    uintptr_t number;
    size_t refused;
} producer;

static void *produce(void *argument) {
    producer *self = argument;
    for (uintptr_t i = 1; i <= EACH;) {
        switch (mailbox_put(self->with->box, (void *)(self->number << 32 | i))) {
        case MAILBOX_WAKE:
            CHECK(sem_post(&self->with->wake) == 0);
            i++;
            break;
        case MAILBOX_PUT: i++; break;
        case MAILBOX_FULL:
            self->refused++;
            sched_yield();
            break;
        default: CHECK(0);
        }
    }
    return NULL;
}

static void many_to_one(size_t capacity) {
    shared with;
    producer producers[PRODUCERS];
    pthread_t threads[PRODUCERS];
    uintptr_t last[PRODUCERS] = {0};
    CHECK((with.box = mailbox_new(capacity)) && sem_init(&with.wake, 0, 0) == 0);
    for (uintptr_t i = 0; i < PRODUCERS; i++) {
        producers[i] = (producer){&with, i, 0};
        CHECK(pthread_create(&threads[i], NULL, produce, &producers[i]) == 0);
    }
    for (size_t seen = 0; seen < (size_t)PRODUCERS * EACH;) {
        uintptr_t item = (uintptr_t)mailbox_take(with.box);
        if (item) {
            CHECK((item & 0xFFFFFFFFu) == ++last[item >> 32]);
            seen++;
        } else if (mailbox_sleeps(with.box)) {
            CHECK(sem_wait(&with.wake) == 0); /* hangs if a wake-up is missed */
            mailbox_awake(with.box);
        }
    }
    for (int i = 0; i < PRODUCERS; i++) CHECK(pthread_join(threads[i], NULL) == 0);
    CHECK(mailbox_take(with.box) == NULL && mailbox_size(with.box) == 0);
    sem_destroy(&with.wake);
    mailbox_free(with.box);
}

static int has_ended;

static void *watch_size(void *queue) {
    while (!__atomic_load_n(&has_ended, __ATOMIC_RELAXED)) CHECK(mailbox_size(queue) <= 1);
    return NULL;
}

/* A producer would refuse its item if a nearly empty queue seemed crowded for a moment. */
static void size_while_items_pass(void) {
    pthread_t watcher;
    mailbox *queue = mailbox_new(8);
    CHECK(queue && pthread_create(&watcher, NULL, watch_size, queue) == 0);
    for (int i = 0; i < 300000; i++) CHECK(mailbox_put(queue, queue) == MAILBOX_PUT && mailbox_take(queue) == queue);
    __atomic_store_n(&has_ended, 1, __ATOMIC_RELAXED);
    CHECK(pthread_join(watcher, NULL) == 0);
    mailbox_free(queue);
}

int main(void) {
    int items[9];
    CHECK(mailbox_new(0) == NULL && mailbox_new(3) == NULL && mailbox_new((size_t)1 << 21) == NULL);
    mailbox *queue = mailbox_new(8);
    CHECK(queue && mailbox_take(queue) == NULL);
    for (int round = 0; round < 3; round++) {
        for (int i = 0; i < 8; i++) {
            CHECK(mailbox_crowded(queue) == 0);
            CHECK(mailbox_put(queue, &items[i]) == MAILBOX_PUT);
        }
        CHECK(mailbox_crowded(queue));
        CHECK(mailbox_size(queue) == 8 && mailbox_put(queue, &items[8]) == MAILBOX_FULL);
        for (int i = 0; i < 8; i++) CHECK(mailbox_take(queue) == &items[i]);
        CHECK(mailbox_take(queue) == NULL);
    }
    CHECK(mailbox_sleeps(queue) == 1);
    CHECK(mailbox_put(queue, &items[0]) == MAILBOX_WAKE); /* one waker is enough */
    CHECK(mailbox_put(queue, &items[1]) == MAILBOX_PUT);
    CHECK(mailbox_sleeps(queue) == 0); /* something is there */
    CHECK(mailbox_put(queue, &items[2]) == MAILBOX_PUT);
    mailbox_close(queue);
    CHECK(mailbox_put(queue, &items[3]) == MAILBOX_CLOSED);
    for (int i = 0; i < 3; i++) CHECK(mailbox_take(queue) == &items[i]);
    CHECK(mailbox_take(queue) == NULL);
    mailbox_free(queue);
    mailbox_free(NULL);
    many_to_one(2);
    many_to_one(1024);
    size_while_items_pass();
    return 0;
}
