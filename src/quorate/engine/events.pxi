"""Events from native threads for the one Python thread that runs callbacks: the leader changed, the cluster cannot be reached,
a client session was lost.

An event says what changed, and how. The queue is bounded: without a reader the oldest events are dropped, and the reader gets an
"overflow", after which it checks everything. Nothing is stored before a reader has announced itself, or has read.
"""

from threading import get_ident, main_thread

cdef enum:
    EVENTS_MAX = 4096

cdef double EVENTS_SLICE_SECONDS = 0.2  # how long a signal may have to wait
cdef double THREAD_SLICE_SECONDS = 60.0  # outside the main thread, where Python handles no signals

cdef tuple STATE_NAMES = ("suspended", "connected", "stopped")
cdef tuple SESSION_STATE_NAMES = ("opening", "open", "closing", "closed", "lost")


cdef EventQueue *event_queue_new() except NULL:
    cdef EventQueue *queue = new EventQueue()
    pthread_mutex_init(&queue.lock, NULL)
    condition_init(&queue.changed)
    return queue


cdef void event_queue_free(EventQueue *queue) noexcept nogil:
    if queue != NULL:
        pthread_cond_destroy(&queue.changed)
        pthread_mutex_destroy(&queue.lock)
        del queue


cdef void event_post(EventQueue *queue, uint8_t kind, uint64_t a, uint64_t b) noexcept nogil:
    cdef QueuedEvent event
    if queue == NULL:
        return
    event.kind = kind
    event.a = a
    event.b = b
    pthread_mutex_lock(&queue.lock)
    if queue.has_reader:
        if queue.events.size() >= EVENTS_MAX:
            queue.events.pop_front()
            queue.overflow = True
        queue.events.push_back(event)
        pthread_cond_signal(&queue.changed)
    pthread_mutex_unlock(&queue.lock)


cdef void event_queue_keep(EventQueue *queue) noexcept nogil:
    pthread_mutex_lock(&queue.lock)
    queue.has_reader = True
    pthread_mutex_unlock(&queue.lock)


cdef void event_queue_take(EventQueue *queue, double seconds, deque[QueuedEvent] *events, bint *overflow) noexcept nogil:
    cdef timespec until = seconds_from_now(seconds)
    pthread_mutex_lock(&queue.lock)
    queue.has_reader = True
    while queue.events.empty():
        if condition_wait_until(&queue.changed, &queue.lock, &until) != 0:
            break
    queue.events.swap(events[0])
    overflow[0] = queue.overflow
    queue.overflow = False
    pthread_mutex_unlock(&queue.lock)


cdef list event_queue_wait(EventQueue *queue, double seconds, object name_of):
    cdef deque[QueuedEvent] events
    cdef bint overflow = False
    cdef double slice_seconds
    cdef double slice_max = EVENTS_SLICE_SECONDS if get_ident() == main_thread().ident else THREAD_SLICE_SECONDS
    cdef size_t i
    while True:
        slice_seconds = max(min(seconds, slice_max), 0.0)
        with nogil:
            event_queue_take(queue, slice_seconds, &events, &overflow)
        PyErr_CheckSignals()
        seconds -= slice_seconds
        if not events.empty() or seconds <= 0:
            break
    described = [("overflow",)] if overflow else []
    for i in range(events.size()):
        if events[i].kind == EVENT_STATE:
            described.append(("state", STATE_NAMES[events[i].a]))
        elif events[i].kind == EVENT_LEADER:
            described.append(("leader", name_of(events[i].a), events[i].b))
        else:
            described.append(("session", events[i].a, SESSION_STATE_NAMES[events[i].b]))
    return described
