# distutils: language = c++
# distutils: sources = csrc/poller.c
# cython: auto_pickle = False
"""What one process knows of a limiter's buckets: it decides hits, and says what to ask the cluster next.

Nothing here sends or waits: `refills.py` does that, and `store/buckets.pxi` has the cluster's half. Two rules keep the limit:

* A held token is spent only before its deadline, which counts from when the request for it was sent. The store's holding lasts longer.
* Each request reports all tokens that were spent and are not known to be charged. After a lost answer, some are charged twice.

Everything else only guesses how many tokens are worth holding, and for how long. All threads and signal handlers may call a
:class:`Buckets`, because it calls no Python code while it changes its state.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from libc.math cimport INFINITY, ceil
from libc.stdint cimport uint8_t, uint64_t

from quorate._csrc cimport load_le16, load_le64
from quorate.engine._csrc cimport clock_microseconds
from quorate.store._csrc cimport KEY_BYTES_MAX, MILLIONTHS, TAKE_COSTS_MAX, TAKE_PARTS_MAX

import os
from collections import deque
from heapq import heappop, heappush

from quorate.errors import InvalidArgument

cdef enum:
    RESULT_BYTES = 19       # of one part
    EXACT_BELOW = 20        # with a smaller burst, no tokens are held
    BUCKETS_MAX = 100_000   # that a process remembers; half of them may hold tokens
    EVICTION_STEPS = 16
    COSTS_PER_REQUEST = 4096

cdef double HOLD_MIN = 4.0        # seconds for which tokens are held,
cdef double HOLD_PAUSES = 8.0     # or so many of a key's longer pauses between hits,
cdef double HOLD_MAX = 300.0      # but at most so long
cdef double RETURN_SECONDS = 3.0  # the store waits that much longer for the return of unspent tokens
cdef double CLOCK_MARGIN = 0.9    # for clocks that run at different speeds, as for sessions
cdef double AHEAD_SECONDS = 3.0   # a process wants the tokens of so much time,
cdef double AHEAD_HITS = 12.0     # or of so many hits
cdef double LEAD_SECONDS = 0.02   # it asks at once if its tokens last no longer
cdef double LAZY_SECONDS = 1.0    # how long other refills and returns wait for a request
cdef double ALARM_MAX = 10.0      # an alarm that was replaced takes memory until it is due
cdef double QUIET_MAX = 0.25      # how long a flooded key may gather tokens between two requests,
cdef double QUIET_SHARE = 0.125   # up to this part of the burst,
cdef double QUIET_MEMORY = 2.0    # until no hit was refused for so long

IDLE_SECONDS = HOLD_MAX


@cython.final
@cython.freelist(8)
cdef class Verdict:
    """The answer to a hit. It is true if the hit is allowed.

    ``remaining`` is how many tokens the key has left, as far as this process knows. ``retry_after`` is the seconds after which a
    refused hit can be allowed, unless others take the tokens first. It is 0.0 for an allowed hit.
    """

    cdef readonly bint allowed
    cdef readonly uint64_t remaining
    cdef readonly double retry_after

    def __init__(self, bint allowed, uint64_t remaining=0, double retry_after=0.0):
        self.allowed, self.remaining, self.retry_after = allowed, remaining, retry_after

    def __bool__(self):
        return self.allowed

    def __repr__(self):
        return f"Verdict(allowed={self.allowed}, remaining={self.remaining}, retry_after={round(self.retry_after, 6)})"


cdef inline Verdict new_verdict(bint allowed, double remaining, double retry_after):
    cdef Verdict verdict = Verdict.__new__(Verdict)
    verdict.allowed, verdict.remaining, verdict.retry_after = allowed, <uint64_t> remaining, retry_after
    return verdict


@cython.final
@cython.no_gc
cdef class Bucket:
    """One key. Times are seconds of the clock of its :class:`Buckets`."""

    cdef str name
    cdef bytes key
    cdef uint64_t holder
    # The holding
    cdef uint64_t tokens, spent
    cdef double hold, deadline, spent_at
    # The last answer: the tokens that others could take, and when it arrived
    cdef double left, known_at
    # A flood: no request before `quiet_until`
    cdef double refused_at, quiet_seconds, quiet_until
    # The demand: seconds per token, the longer pauses between hits, and the tokens of all hits
    cdef double hit_at, gap, pause, demand, last_cost
    cdef bint was_hit  # since the last request
    # Requests
    cdef list waiters  # (cost, reply) of hits, oldest first, or None
    cdef list resets   # replies, or None
    cdef bint is_urgent, is_queued, is_timed  # whether it is in these collections of the Buckets
    cdef bint is_asked                        # a request is under way,
    cdef bint is_outdated                     # and a reset may have overtaken it


@cython.final
cdef class Part:
    """What a request says about one bucket."""

    cdef Bucket bucket
    cdef list waiters, resets
    cdef uint64_t spent
    cdef double deadline
    cdef tuple arguments


cdef str name_of(object key):
    """Return the text by which a key is known: 7, "7" and b"7" are one key."""
    if isinstance(key, str):
        return key if type(key) is str else str.__str__(key)
    if isinstance(key, bytes):
        return bytes.decode(key, "utf-8", "surrogateescape")
    if isinstance(key, int) and not isinstance(key, bool):
        return int.__repr__(key)
    raise InvalidArgument(f"invalid key {key!r:.60}: expected str, bytes or int, not {type(key).__name__}")


@cython.final
cdef class Buckets:
    """The buckets of one limiter in this process.

    ``rate`` is in tokens a second, and ``taken_bytes`` of a key belong to the limiter's name. ``set_alarm(seconds, number)`` must
    call :meth:`take_alarm` later. ``clock`` replaces the monotonic clock in simulations.
    """

    cdef double rate
    cdef uint64_t burst
    cdef Py_ssize_t key_bytes_max
    cdef object set_alarm, clock
    cdef uint64_t next_holder, sequence, alarm
    cdef dict buckets     # by name
    cdef object by_age    # the same buckets, in the order of their eviction
    cdef object urgent    # buckets for which callers wait
    cdef object queued    # buckets with something to report or to refill
    cdef list timed       # a heap of (deadline, holder, bucket) for the holdings; a deadline may have moved on since
    cdef object asker     # who has the turn to send a request, or None
    cdef list parts       # of the request that is under way
    cdef public bint is_paused  # no request is sent
    cdef double due_at    # when the queued buckets need a request
    cdef double alarm_at
    cdef double woken_at  # when an alarm without a delay was set, until it is taken
    cdef double used_at

    def __init__(self, double rate, uint64_t burst, Py_ssize_t taken_bytes, set_alarm, clock=None):
        self.rate, self.burst, self.key_bytes_max = rate, burst, KEY_BYTES_MAX - taken_bytes
        self.set_alarm, self.clock = set_alarm, clock
        self.next_holder = int.from_bytes(os.urandom(8)) >> 1
        self.buckets, self.by_age, self.urgent, self.queued, self.timed = {}, deque(), deque(), deque(), []
        self.parts = []
        self.due_at = self.alarm_at = INFINITY
        self.woken_at = -INFINITY
        self.used_at = self.now()

    cdef inline double now(self) except? -1:
        return clock_microseconds() * 1e-6 if self.clock is None else self.clock()

    # Hits

    cdef inline uint64_t checked_cost(self, object cost) except? 0xFFFFFFFFFFFFFFFF:
        if (type(cost) is int or isinstance(cost, int) and not isinstance(cost, bool)) and 0 <= cost <= self.burst:
            return cost
        raise InvalidArgument(f"invalid cost {cost!r:.60}: expected an integer from 0 to the limiter's burst, {self.burst}")

    def hit(self, key, cost, /):
        """Return the verdict if this process can decide a hit. Otherwise return None, and call :meth:`wait` next."""
        cdef uint64_t tokens = self.checked_cost(cost)
        cdef str name = key if type(key) is str else name_of(key)
        cdef double now = self.now()
        cdef double alarm_seconds = INFINITY
        cdef Verdict verdict = None
        cdef Bucket bucket
        with cython.critical_section(self):
            bucket = self.buckets.get(name)
            if bucket is None and not tokens:
                verdict = new_verdict(True, self.burst, 0.0)
            elif bucket is not None:
                self.used_at = now
                note_hit(bucket, tokens, now)
                verdict = self.decide(bucket, tokens, now)
                alarm_seconds = self.needed_alarm(self.due_at, now)
        if alarm_seconds < INFINITY:
            self.set_alarm(alarm_seconds, self.alarm if alarm_seconds else 0)
        return verdict

    cdef Verdict decide(self, Bucket bucket, uint64_t cost, double now):
        cdef double seconds
        if not cost:
            return new_verdict(True, self.estimate(bucket, now), 0.0)
        if cost <= bucket.tokens and now < bucket.deadline:
            bucket.tokens -= cost
            bucket.spent += cost
            bucket.spent_at = max(bucket.spent_at, now)  # another thread may have read the clock later
            self.plan_refill(bucket, now)
            return new_verdict(True, min(self.estimate(bucket, now), <double> (self.burst - cost)), 0.0)
        # Other processes can only have taken more since the last answer, apart from the return of what they held.
        seconds = max(self.time_for(bucket, <double> cost - bucket.tokens), bucket.quiet_until) - now
        if seconds <= 0:
            return None
        bucket.refused_at = now
        return new_verdict(False, min(self.estimate(bucket, now), <double> (cost - 1)), seconds)

    cdef inline double estimate(self, Bucket bucket, double now) noexcept:
        """Return how many tokens this process could get at most."""
        return min(bucket.tokens + bucket.left + max(now - bucket.known_at, 0.0) * self.rate, <double> self.burst)

    cdef inline double time_for(self, Bucket bucket, double tokens) noexcept:
        """Return when the cluster's bucket can have so many tokens."""
        return -INFINITY if tokens <= bucket.left else bucket.known_at + (tokens - bucket.left) / self.rate

    cdef int plan_refill(self, Bucket bucket, double now) except -1:
        """Plan a request once half of the tokens or of their time is gone, but not before the bucket can have new ones."""
        cdef double due = now + LAZY_SECONDS
        if bucket.is_asked or (bucket.tokens > bucket.spent and bucket.deadline - now > bucket.hold / 2):
            return 0
        if bucket.tokens < bucket.last_cost:  # well before the next hit, and late enough for other keys to join
            due = now + bucket.last_cost * bucket.gap / 8
        if bucket.tokens * bucket.gap < LEAD_SECONDS and bucket.last_cost * bucket.gap / 8 < LEAD_SECONDS:
            due = now
        due = max(due, self.time_for(bucket, bucket.last_cost), bucket.quiet_until)
        return self.enqueue(bucket, min(due, now + LAZY_SECONDS))

    cdef int enqueue(self, Bucket bucket, double due) except -1:
        self.due_at = min(self.due_at, due)
        if not bucket.is_queued:
            bucket.is_queued = True
            self.queued.append(bucket)
        return 0

    # Callers that wait

    def wait(self, key, cost, reply, /):
        """Let a hit wait for the cluster, or a reset if ``cost`` is None. :meth:`answered` returns its reply.

        If nobody else waits or asks, return a request for this key alone, for which ``reply`` has the turn. Otherwise return [].
        """
        cdef str name = name_of(key)
        cdef bytes encoded = self.encoded(name)
        cdef double now = self.now()
        cdef Bucket bucket
        with cython.critical_section(self):
            self.used_at = now
            bucket = self.buckets.get(name)
            if bucket is None:
                bucket = self.add_bucket(name, encoded, cost or 0, now)
            if cost is None:
                bucket.resets = bucket.resets or []
                bucket.resets.append(reply)
            else:
                bucket.waiters = bucket.waiters or []
                bucket.waiters.append((int(cost), reply))
            if self.asker is not None or self.is_paused or self.urgent:
                self.hurry(bucket)
                return []
            self.asker = reply
            self.sequence += 1
            self.parts = [self.part_for(bucket, now)]
            return self.arguments()

    cpdef bytes encoded(self, key):
        """Return the bytes of a key in the store. Raises InvalidArgument."""
        cdef bytes encoded
        try:
            encoded = name_of(key).encode("utf-8", "surrogateescape")
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"invalid key {key!r:.60}: not valid UTF-8 ({error.reason})") from None
        if len(encoded) > self.key_bytes_max:
            raise InvalidArgument(f"key too long: {len(encoded)} bytes, and this limiter allows {self.key_bytes_max}; hash it")
        return encoded

    cdef int hurry(self, Bucket bucket) except -1:
        if not bucket.is_urgent:
            bucket.is_urgent = True
            self.urgent.append(bucket)
        return 0

    cdef Bucket add_bucket(self, str name, bytes key, double cost, double now):
        cdef Bucket bucket = Bucket.__new__(Bucket)
        self.evict(now)
        self.next_holder += 1
        bucket.name, bucket.key, bucket.holder = name, key, self.next_holder
        bucket.left, bucket.hit_at, bucket.demand, bucket.last_cost = self.burst, now, cost, cost
        bucket.refused_at = -INFINITY
        self.buckets[name] = bucket
        self.by_age.append(bucket)
        return bucket

    cdef int evict(self, double now) except -1:
        """Make room for a bucket, and forget a few that were not hit for long."""
        cdef Bucket oldest
        for _ in range(min(len(self.by_age), <Py_ssize_t> EVICTION_STEPS)):
            oldest = self.by_age[0]
            if len(self.by_age) < BUCKETS_MAX and now - oldest.hit_at < HOLD_MAX:
                self.by_age.rotate(-1)
                break
            if oldest.is_urgent or oldest.is_queued or oldest.is_timed or oldest.is_asked:
                self.by_age.rotate(-1)
            else:
                del self.buckets[(<Bucket> self.by_age.popleft()).name]
        return 0

    # Requests

    def next_request(self, asker, /):
        """Return the arguments of `commands.from_bucket` for each part of a request, and give ``asker`` the turn.

        Return [] if none is due, or if another has the turn. Only one request is under way at a time.
        """
        cdef double now = self.now()
        with cython.critical_section(self):
            if (self.asker is not None and self.asker is not asker) or self.is_paused or now + 0.001 < self.next_due(now):
                return []
            self.asker = asker
            self.queue_returns(now)
            self.sequence += 1
            self.parts = self.gather_parts(now)
            return self.arguments()

    cdef list arguments(self):
        return [(<Part> part).arguments for part in self.parts]

    cdef list gather_parts(self, double now):
        cdef list parts = []
        cdef Py_ssize_t costs = 0
        cdef Bucket bucket
        cdef Part part
        while self.urgent and len(parts) < TAKE_PARTS_MAX and costs < COSTS_PER_REQUEST:
            bucket = self.urgent.popleft()
            bucket.is_urgent = False
            part = self.part_for(bucket, now)
            parts.append(part)
            costs += len(part.waiters)
        while self.queued and len(parts) < TAKE_PARTS_MAX:
            bucket = self.queued.popleft()
            bucket.is_queued = False
            if not bucket.is_asked and not bucket.is_urgent:
                parts.append(self.part_for(bucket, now))
        self.due_at = now if self.queued else INFINITY
        return parts

    cdef double next_due(self, double now) except? -1:
        if self.urgent:
            return now
        while self.timed and self.timed[0][0] < (<Bucket> self.timed[0][2]).deadline:
            self.time_holding(heappop(self.timed)[2])
        return min(self.due_at, <double> self.timed[0][0] + LAZY_SECONDS) if self.timed else self.due_at

    cdef int time_holding(self, Bucket bucket) except -1:
        bucket.is_timed = True
        heappush(self.timed, (bucket.deadline, bucket.holder, bucket))
        return 0

    cdef int queue_returns(self, double now) except -1:
        cdef Bucket bucket
        while self.timed and self.timed[0][0] <= now:
            bucket = heappop(self.timed)[2]
            bucket.is_timed = False
            if now < bucket.deadline:
                self.time_holding(bucket)
            elif bucket.tokens or bucket.spent:
                bucket.was_hit = bucket.was_hit and now - bucket.hit_at < bucket.hold / 2
                self.enqueue(bucket, now)
        return 0

    cdef uint64_t wanted_tokens(self, Bucket bucket) except? 0:
        """Return how many tokens to hold. It is no more than the key has used, because a crash loses them."""
        if self.burst < EXACT_BELOW or not bucket.was_hit or not bucket.gap:
            return 0
        if not bucket.is_timed and len(self.timed) >= BUCKETS_MAX // 2:
            return 0
        return <uint64_t> min(max(AHEAD_SECONDS / bucket.gap, AHEAD_HITS * bucket.last_cost), bucket.demand, <double> self.burst)

    cdef Part part_for(self, Bucket bucket, double now):
        cdef Part part = Part.__new__(Part)
        cdef list resets = take_resets(bucket)
        cdef list waiters = take_waiters(bucket)
        cdef uint64_t wanted = self.wanted_tokens(bucket)
        cdef uint64_t kept = bucket.tokens
        # A deadline never moves back, so the holding outlasts it even if the answer is lost.
        cdef double hold = max(min(max(HOLD_PAUSES * bucket.pause, HOLD_MIN), HOLD_MAX), bucket.deadline - now)
        if now >= bucket.deadline or (waiters and waiters[0][0] > kept):
            kept = 0
        elif wanted:
            kept = min(kept, wanted)
        bucket.left += bucket.tokens - kept
        bucket.tokens = kept
        part.bucket, part.spent, part.deadline = bucket, bucket.spent, now + hold
        part.waiters, part.resets = waiters[:TAKE_COSTS_MAX], resets
        bucket.waiters = waiters[TAKE_COSTS_MAX:] + (bucket.waiters or []) or None
        bucket.is_asked, bucket.is_outdated, bucket.was_hit = True, False, False
        part.arguments = (
            bucket.key, [waiter[0] for waiter in part.waiters], bucket.holder, self.sequence, kept, bucket.spent,
            <uint64_t> (max(now - bucket.spent_at, 0.0) * CLOCK_MARGIN * 1e6), wanted,
            <uint64_t> ceil((hold / CLOCK_MARGIN + RETURN_SECONDS) * 1000), bool(part.resets),
        )
        return part

    def answered(self, bytes body not None, /):
        """Take the result of a request. Return (reply, outcome) for callers that need not wait any longer.

        An outcome is a verdict, None for a reset, or the number of a limit of the store.
        """
        cdef double now = self.now()
        cdef const uint8_t *result = <const uint8_t *> PyBytes_AS_STRING(body)
        cdef list outcomes = []
        cdef Part part
        if len(body) != len(self.parts) * RESULT_BYTES:
            raise ValueError(f"a result of {len(body)} bytes for {len(self.parts)} parts")
        with cython.critical_section(self):
            parts, self.parts = self.parts, []
            for part in parts:
                part.bucket.is_asked = False
                if result[0]:
                    outcomes += [(reply, result[0]) for reply in abandon(part)]
                else:
                    self.learn(part, load_le64(result + 3), load_le64(result + 11) / <double> MILLIONTHS, now)
                    self.serve(part, load_le16(result + 1), now, outcomes)
                result += <int> RESULT_BYTES
        return outcomes

    cdef int learn(self, Part part, uint64_t held, double left, double now) except -1:
        cdef Bucket bucket = part.bucket
        cdef double gathering = (QUIET_SHARE * self.burst - left) / self.rate
        bucket.spent -= part.spent
        bucket.tokens = held - min(held, bucket.spent)  # kept tokens were spent meanwhile
        if held:
            bucket.hold, bucket.deadline = part.deadline - now, part.deadline
            if not bucket.is_timed:
                self.time_holding(bucket)
        if not bucket.is_outdated:
            # Under a flood, each new token would cost a request. A growing pause lets them gather.
            if self.burst < EXACT_BELOW or now - bucket.refused_at > QUIET_MEMORY:
                bucket.quiet_seconds = 0
            elif bucket.refused_at >= bucket.known_at:
                bucket.quiet_seconds = min(max(2 * bucket.quiet_seconds, 2 / self.rate), QUIET_MAX)
            bucket.left, bucket.known_at, bucket.quiet_until = left, now, now + min(bucket.quiet_seconds, gathering)
        if bucket.spent:
            self.plan_refill(bucket, now)
        return 0

    cdef int serve(self, Part part, Py_ssize_t taken, double now, list outcomes) except -1:
        """Answer the hits that the cluster has allowed, and those that this process can now decide."""
        cdef Bucket bucket = part.bucket
        cdef double later = sum([waiter[0] for waiter in part.waiters[:taken]])
        cdef list undecided = []
        outcomes += [(reply, None) for reply in part.resets]
        for cost, reply in part.waiters[:taken]:
            later -= cost
            outcomes.append((reply, new_verdict(True, min(self.estimate(bucket, now) + later, self.burst - cost), 0.0)))
        for cost, reply in [waiter for waiter in part.waiters[taken:] if not waiter[1].done] + take_waiters(bucket):
            verdict = self.decide(bucket, cost, now)
            if verdict is None:
                undecided.append((cost, reply))
            else:
                outcomes.append((reply, verdict))
        bucket.waiters = undecided + (bucket.waiters or []) or None
        if bucket.waiters:
            self.hurry(bucket)
        elif bucket.is_urgent and not bucket.resets:
            bucket.is_urgent = False
            self.urgent.remove(bucket)
        return 0

    def failed(self, bint repeats, /):
        """End a request without a result, and return the replies of all callers that wait. ``repeats``: report again."""
        cdef double now = self.now()
        cdef list replies = []
        cdef Part part
        cdef Bucket bucket
        with cython.critical_section(self):
            parts, self.parts = self.parts, []
            for part in parts:
                part.bucket.is_asked = False
                replies += abandon(part)
                if repeats:
                    self.enqueue(part.bucket, now)
            for bucket in self.urgent:
                bucket.is_urgent = False
                replies += take_replies(bucket)
                if repeats and (bucket.spent or bucket.tokens):
                    self.enqueue(bucket, now)
            self.urgent = deque()
        return replies

    def end_turn(self, asker, /):
        """End the turn of ``asker`` if it has it, and set an alarm for the next request. An unanswered one is repeated."""
        cdef double now = self.now()
        cdef double seconds
        cdef Part part
        with cython.critical_section(self):
            if self.asker is asker:
                for part in self.parts:
                    self.repeat(part)
                self.asker, self.parts = None, []
            seconds = self.needed_alarm(min(self.next_due(now), now + ALARM_MAX if self.timed else INFINITY), now)
        if seconds < INFINITY:
            self.set_alarm(seconds, self.alarm if seconds else 0)

    cdef int repeat(self, Part part) except -1:
        cdef Bucket bucket = part.bucket
        bucket.is_asked = False
        bucket.waiters, bucket.resets = part.waiters + (bucket.waiters or []), part.resets + (bucket.resets or [])
        return self.hurry(bucket)

    # Alarms

    cdef inline double needed_alarm(self, double due, double now) noexcept:
        """Return the seconds until a new alarm, or infinity. An overdue one is replaced, as Ctrl-C may have kept it from being set."""
        cdef double seconds = max(due - now, 0.0)
        if due == INFINITY or self.asker is not None or self.is_paused or now - self.woken_at < LAZY_SECONDS:
            return INFINITY
        if seconds < 0.001:
            self.woken_at = now  # it replaces no timer, which would have to be set again
            return 0.0
        if -LAZY_SECONDS < self.alarm_at - now <= 1.5 * seconds:
            return INFINITY
        self.alarm += 1
        self.alarm_at = now + seconds
        return seconds

    def take_alarm(self, uint64_t number, /):
        """Return whether an alarm was not replaced."""
        with cython.critical_section(self):
            if not number:
                self.woken_at = -INFINITY
            elif number == self.alarm:
                self.alarm_at = INFINITY
            else:
                return False
        return True

    # Resets, and the end

    def forget(self, key=None):
        """Stop refusing a key, or all keys, because it may have been reset."""
        cdef Bucket bucket
        cdef str name = None if key is None else name_of(key)
        with cython.critical_section(self):
            for bucket in self.by_age if name is None else [self.buckets.get(name)]:
                if bucket is not None:
                    bucket.left, bucket.quiet_seconds, bucket.quiet_until, bucket.is_outdated = self.burst, 0, 0, True

    def return_all(self):
        """Let the next requests return all tokens. Return whether any is due or under way; its answer may bring new tokens."""
        cdef Bucket bucket
        with cython.critical_section(self):
            for _, _, bucket in self.timed:
                bucket.deadline, bucket.is_timed, bucket.was_hit = 0.0, False, False
                if bucket.tokens or bucket.spent or bucket.is_asked:
                    self.enqueue(bucket, 0.0)
            self.timed = []
            return bool(self.queued or self.parts)

    @property
    def idle_seconds(self):
        """The time since the last hit."""
        return self.now() - self.used_at

    def held(self, key):
        """Return how many tokens of a key this process could spend now."""
        cdef Bucket bucket = self.buckets.get(name_of(key))
        return bucket.tokens if bucket is not None and self.now() < bucket.deadline else 0

    def __len__(self):
        return len(self.buckets)


cdef inline void note_hit(Bucket bucket, uint64_t cost, double now) noexcept:
    cdef double seconds = max(now - bucket.hit_at, 1e-7)
    if not cost:
        return
    if seconds > HOLD_MAX:  # as good as a new key
        bucket.gap = bucket.pause = bucket.demand = 0
    else:
        bucket.gap = 0.75 * bucket.gap + 0.25 * seconds / cost if bucket.gap else seconds / cost
        bucket.pause = max(seconds, 0.9 * bucket.pause)
    bucket.hit_at, bucket.last_cost, bucket.was_hit = now, cost, True
    bucket.demand += cost


cdef list take_waiters(Bucket bucket):
    """Remove the hits that wait, and return those that were not given up. Without the GIL, more may arrive meanwhile."""
    waiters, bucket.waiters = bucket.waiters, None
    return [waiter for waiter in waiters or () if not waiter[1].done]


cdef list take_resets(Bucket bucket):
    resets, bucket.resets = bucket.resets, None
    return [reply for reply in resets or () if not reply.done]


cdef list take_replies(Bucket bucket):
    cdef list replies = [waiter[1] for waiter in bucket.waiters or ()] + (bucket.resets or [])
    bucket.waiters = bucket.resets = None
    return replies


cdef list abandon(Part part):
    """Return the replies of all who wait for the bucket of a part that was not applied."""
    return [waiter[1] for waiter in part.waiters] + part.resets + take_replies(part.bucket)
