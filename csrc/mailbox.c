/* The queue of mailbox.h. */
#include "mailbox.h"

#include <stdlib.h>

typedef struct cell {
    size_t turn; /* = place: free for the producer of that place; = place + 1: filled, for the consumer */
    void *item;
} cell;

struct mailbox {
    /* Producers and the consumer write to different cache lines, so that they do not slow each other. */
    _Alignas(64) size_t head; /* next place to fill; producers, by compare and swap */
    _Alignas(64) size_t tail; /* next place to take from; only the consumer */
    _Alignas(64) int asleep;  /* set by the consumer, cleared by the thread that wakes it */
    int closed;
    size_t mask;
    cell *cells;
};

/* A sequentially consistent store that later loads cannot overtake. An exchange, because qemu lets a load overtake such
 * a store when it emulates ARM, and a wake-up would be lost. On x86-64 both are the same instruction. */
#define STORE_BEFORE_LOADS(place, value) ((void)__atomic_exchange_n(place, value, __ATOMIC_SEQ_CST))

mailbox *mailbox_new(size_t capacity) {
    if (capacity < 2 || capacity > (size_t)1 << 20 || (capacity & (capacity - 1))) return NULL;
    mailbox *queue = aligned_alloc(64, sizeof(mailbox));
    if (!queue) return NULL;
    memset(queue, 0, sizeof *queue);
    queue->cells = malloc(capacity * sizeof(cell));
    if (!queue->cells) {
        free(queue);
        return NULL;
    }
    queue->mask = capacity - 1;
    for (size_t i = 0; i < capacity; i++) queue->cells[i] = (cell){i, NULL};
    return queue;
}

void mailbox_free(mailbox *queue) {
    if (queue) free(queue->cells);
    free(queue);
}

enum mailbox_result mailbox_put(mailbox *queue, void *item) {
    size_t place = __atomic_load_n(&queue->head, __ATOMIC_RELAXED);
    cell *slot;
    for (;;) {
        if (__atomic_load_n(&queue->closed, __ATOMIC_ACQUIRE)) return MAILBOX_CLOSED;
        slot = &queue->cells[place & queue->mask];
        size_t turn = __atomic_load_n(&slot->turn, __ATOMIC_ACQUIRE);
        if (turn == place) {
            if (__atomic_compare_exchange_n(&queue->head, &place, place + 1, 1, __ATOMIC_RELAXED, __ATOMIC_RELAXED))
                break;
        } else if ((intptr_t)(turn - place) < 0) {
            return MAILBOX_FULL; /* the cell still holds the item of the previous round */
        } else {
            place = __atomic_load_n(&queue->head, __ATOMIC_RELAXED);
        }
    }
    slot->item = item;
    /* Sequentially consistent here and in mailbox_sleeps: the producer stores the turn and then reads `asleep`, the
     * consumer stores `asleep` and then reads the turn, and at least one of them must see the store of the other. */
    STORE_BEFORE_LOADS(&slot->turn, place + 1);
    if (__atomic_load_n(&queue->asleep, __ATOMIC_SEQ_CST) && __atomic_exchange_n(&queue->asleep, 0, __ATOMIC_ACQ_REL))
        return MAILBOX_WAKE;
    return MAILBOX_PUT;
}

void *mailbox_take(mailbox *queue) {
    cell *slot = &queue->cells[queue->tail & queue->mask];
    if (__atomic_load_n(&slot->turn, __ATOMIC_SEQ_CST) != queue->tail + 1) return NULL;
    void *item = slot->item;
    __atomic_store_n(&slot->turn, queue->tail + queue->mask + 1, __ATOMIC_RELEASE);
    __atomic_store_n(&queue->tail, queue->tail + 1, __ATOMIC_RELAXED);
    return item;
}

int mailbox_sleeps(mailbox *queue) {
    STORE_BEFORE_LOADS(&queue->asleep, 1);
    const cell *slot = &queue->cells[queue->tail & queue->mask];
    if (__atomic_load_n(&slot->turn, __ATOMIC_SEQ_CST) != queue->tail + 1) return 1;
    mailbox_awake(queue);
    return 0;
}

void mailbox_awake(mailbox *queue) { __atomic_store_n(&queue->asleep, 0, __ATOMIC_RELAXED); }

/* Sequentially consistent like the store of the turn in mailbox_put: either a producer that puts and then reads
 * `closed`, or a consumer that closes and then looks for items, sees the store of the other. */
void mailbox_close(mailbox *queue) { STORE_BEFORE_LOADS(&queue->closed, 1); }

int mailbox_closed(const mailbox *queue) { return __atomic_load_n(&queue->closed, __ATOMIC_SEQ_CST); }

size_t mailbox_size(const mailbox *queue) {
    size_t head = __atomic_load_n(&queue->head, __ATOMIC_ACQUIRE);
    size_t tail = __atomic_load_n(&queue->tail, __ATOMIC_ACQUIRE);
    /* Between the two loads, the consumer may have taken items that were put after the first. */
    return (intptr_t)(head - tail) > 0 ? head - tail : 0;
}

int mailbox_crowded(const mailbox *queue) { return mailbox_size(queue) > queue->mask - (queue->mask >> 3); }
