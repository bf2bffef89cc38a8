"""The calls that `everyday` measures, each written once for threads and for asyncio.

A generator yields the result of each method. A thread gets it back as it is, and a task gets it awaited. A *setup*
takes a client, a name that no other caller uses, and a value. It returns the function to measure, which is a plain
function for one method, and a generator function for several.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

from quorate import op

type Steps[T] = Generator[Any, Any, T]
type Setup = Callable[[Any, str, bytes], Steps[Callable[[], Any]]]

SMALL, LARGE = 100, 100_000
KEYS = 20
TTL = 60
FLAGS = 10_000


class Call(NamedTuple):
    quorate: Setup
    redis: Setup | None = None
    commits: int = 0
    """How many durable writes it needs at least, one after the other."""
    round_trips: int = 0
    """How many linearizable reads it needs beside them."""
    value_bytes: int = SMALL
    is_for_many: bool = True
    """Whether a process may have 32 callers of it."""


def on_key(method: Callable[[Any, str, bytes], Any]) -> Setup:
    """Return the setup of one method, whose key exists."""

    def setup(client: Any, key: str, value: bytes) -> Steps[Callable[[], Any]]:
        yield (getattr(client, "put", None) or client.set)(key, value)
        return lambda: method(client, key, value)

    return setup


def on_keys(method: Callable[[Any, list[str], bytes], Any]) -> Setup:
    """Return the setup of one method, whose twenty keys exist."""

    def setup(client: Any, name: str, value: bytes) -> Steps[Callable[[], Any]]:
        keys = [f"{name}/{number:02}" for number in range(KEYS)]
        yield (getattr(client, "put_many", None) or client.mset)(dict.fromkeys(keys, value))
        return lambda: method(client, keys, value)

    return setup


def on_new_keys(method: Callable[[Any, str, bytes], Any]) -> Setup:
    """Return the setup of one method, which gets another key each time."""

    def setup(client: Any, name: str, value: bytes) -> Steps[Callable[[], Any]]:
        numbers = itertools.count()
        yield from ()
        return lambda: method(client, f"{name}/{next(numbers)}", value)

    return setup


def on_recipe(create: Callable[[Any, str], Any], use: Callable[[Any, bytes], Any]) -> Setup:
    """Return the setup of a recipe that is created once."""

    def setup(client: Any, name: str, value: bytes) -> Steps[Callable[[], Any]]:
        recipe = create(client, name)
        yield from ()
        return lambda: use(recipe, value)

    return setup


def on_name(use: Callable[[Any, str, bytes], Any]) -> Setup:
    """Return the setup of a call that needs nothing but a name."""

    def setup(client: Any, name: str, value: bytes) -> Steps[Callable[[], Any]]:
        yield from ()
        return lambda: use(client, name, value)

    return setup


def prefix_of(keys: list[str]) -> str:
    return keys[0][:-2]


def time_left(client: Any, key: str, value: bytes) -> Steps[Callable[[], Any]]:
    yield client.put(key, value, ttl=TTL) if hasattr(client, "put") else client.set(key, value, ex=TTL)
    return lambda: client.ttl(key)


def claim(client: Any, key: str, value: bytes) -> Any:
    return client.transaction().when(op.missing(key)).then(op.put(key, value, ttl=TTL)).otherwise(op.get(key)).commit()


def put_and_delete(client: Any, key: str, value: bytes) -> Steps[None]:
    yield (getattr(client, "put", None) or client.set)(key, value)
    yield client.delete(key)


def put_and_delete_range(client: Any, key: str, value: bytes) -> Steps[None]:
    yield client.put(f"{key}/", value)
    yield client.delete_range(prefix=f"{key}/")


def submit(client: Any, key: str, value: bytes) -> Any:
    future = client.submit(op.put(key, value))
    return future if hasattr(future, "__await__") else future.result()


def session(client: Any, name: str, value: bytes) -> Steps[None]:
    opened = yield client.session()
    yield opened.close()


def owned_put(client: Any, key: str, value: bytes) -> Steps[Callable[[], Any]]:
    opened = yield client.session()
    return lambda: client.put(key, value, session=opened)


def watched_put(client: Any, key: str, value: bytes) -> Steps[Callable[[], Any]]:
    watch = client.watch(key, revision=(yield client.put(key, value)))

    def put_and_see() -> Steps[None]:
        yield client.put(key, value)
        yield watch.next()

    return put_and_see


def changed_setting(count: int) -> Setup:
    def setup(client: Any, name: str, value: bytes) -> Steps[Callable[[], Any]]:
        yield client.put_many((f"{name}/{number}", b"0") for number in range(count))
        settings = yield client.mapping(f"{name}/")
        updates, numbers = settings.watch(), itertools.count(1)
        yield updates.next()

        def put_and_see() -> Steps[None]:
            yield client.put(f"{name}/0", b"%d" % next(numbers))
            yield updates.next()

        return put_and_see

    return setup


def hold(lock: Any, value: bytes = b"") -> Steps[None]:
    yield lock.acquire()
    yield lock.release()


def hold_permit(client: Any, name: str, value: bytes) -> Steps[None]:
    permits = yield client.semaphore(name, 4).acquire()
    yield permits.release()


def lead(client: Any, name: str, value: bytes) -> Steps[None]:
    term = yield client.election(name).campaign(value)
    yield term.resign()


def pass_item(queue: Any, value: bytes) -> Steps[None]:
    yield queue.put(value)
    item = yield queue.get()
    yield item.ack()


def pass_redis_item(client: Any, name: str, value: bytes) -> Steps[None]:
    yield client.lpush(name, value)
    item = yield client.lmove(name, f"{name}/taken", "RIGHT", "LEFT")
    yield client.lrem(f"{name}/taken", 1, item)


def join_and_leave(group: Any, value: bytes) -> Steps[None]:
    membership = yield group.join("member")
    yield membership.leave()


def enter_and_leave(barrier: Any, value: bytes) -> Steps[None]:
    yield barrier.enter()
    yield barrier.leave()


def cached(method: Callable[[Any], Any]) -> Setup:
    def setup(client: Any, name: str, value: bytes) -> Steps[Callable[[], Any]]:
        async def load_in_task(key: int) -> bytes:
            return value

        cache = client.cache(name, load_in_task if hasattr(client, "__aenter__") else lambda key: value)
        yield cache.get(7)
        return lambda: method(cache)

    return setup


def register(client: Any, name: str, value: bytes) -> Steps[None]:
    registration = yield client.services.register(name, "127.0.0.1", 8000)
    yield registration.close()


def on_service(method: Callable[[Any, str], Any]) -> Setup:
    def setup(client: Any, name: str, value: bytes) -> Steps[Callable[[], Any]]:
        yield client.services.register(name, "127.0.0.1", 8000)
        return lambda: method(client.services, name)

    return setup


GET = Call(on_key(lambda c, key, _: c.get(key)), on_key(lambda r, key, _: r.get(key)), round_trips=1)
LOCAL_GET = Call(on_key(lambda c, key, _: c.get(key, consistency="local")), GET.redis)
PUT = Call(on_key(lambda c, key, value: c.put(key, value)), on_key(lambda r, key, value: r.set(key, value)), commits=1)
ITEM = Call(on_recipe(lambda c, name: c.queue(name), pass_item), on_name(pass_redis_item), commits=3)
MGET = on_keys(lambda r, keys, _: r.mget(keys))
LOCK = on_name(lambda r, name, _: hold(r.lock(name, timeout=10)))
INCR = on_name(lambda r, key, _: r.incr(key))

MAIN = {
    "`get`": GET,
    "`get_many` of 20 keys": Call(on_keys(lambda c, keys, _: c.get_many(keys)), MGET, round_trips=1),
    "the same, local": Call(on_keys(lambda c, keys, _: c.get_many(keys, consistency="local")), MGET),
    "20 keys, by a transaction": Call(
        on_keys(lambda c, keys, _: c.transaction().then(*map(op.get, keys)).commit()), MGET, round_trips=1
    ),
    "`put`": PUT,
    "`put` of 100 kB": PUT._replace(value_bytes=LARGE),
    "`increment` with a ttl": Call(
        on_name(lambda c, key, _: c.increment(key, ttl=TTL)),
        on_name(lambda r, key, _: r.pipeline().incr(key).expire(key, TTL, nx=True).execute()),
        commits=1,
    ),
    "`compare_and_set` with a ttl": Call(
        on_new_keys(lambda c, key, value: c.compare_and_set(key, value, 0, ttl=TTL)),
        on_new_keys(lambda r, key, value: r.set(key, value, nx=True, ex=TTL)),
        commits=1,
    ),
    "a lock": Call(on_name(lambda c, name, _: hold(c.lock(name))), LOCK, commits=2),
    "an item through a queue": ITEM,
}
"""The calls that a service makes most."""

CALLS = MAIN | {
    "local `get`": LOCAL_GET,
    "local `get` with `max_age`": LOCAL_GET._replace(
        quorate=on_key(lambda c, key, _: c.get(key, consistency="local", max_age=1))
    ),
    "`get` of 100 kB": GET._replace(value_bytes=LARGE),
    "local `get` of 100 kB": LOCAL_GET._replace(value_bytes=LARGE),
    "`range` of 20 keys": Call(on_keys(lambda c, keys, _: c.range(prefix=prefix_of(keys))), MGET, round_trips=1),
    "`count`": Call(
        on_keys(lambda c, keys, _: c.count(prefix=prefix_of(keys))),
        on_keys(lambda r, keys, _: r.exists(*keys)),
        round_trips=1,
    ),
    "`ttl`": Call(time_left, time_left, round_trips=1),
    "`put` with a ttl": Call(
        on_key(lambda c, key, value: c.put(key, value, ttl=TTL)),
        on_key(lambda r, key, value: r.set(key, value, ex=TTL)),
        commits=1,
    ),
    "`put` in a session": PUT._replace(quorate=owned_put),
    "`submit`": PUT._replace(quorate=on_name(submit)),
    "`put_many` of 20 keys": Call(
        on_keys(lambda c, keys, value: c.put_many(dict.fromkeys(keys, value))),
        on_keys(lambda r, keys, value: r.mset(dict.fromkeys(keys, value))),
        commits=1,
    ),
    "`increment`": Call(on_name(lambda c, key, _: c.increment(key)), INCR, commits=1),
    "a claim, by a transaction": Call(
        on_new_keys(claim), on_new_keys(lambda r, key, value: r.set(key, value, nx=True, get=True, ex=TTL)), commits=1
    ),
    "`put` and `delete`": Call(on_name(put_and_delete), on_name(put_and_delete), commits=2),
    "`put` and `delete_range`": Call(on_name(put_and_delete_range), on_name(put_and_delete), commits=2),
    "`put` and its event": Call(watched_put, commits=1),
    "a change of one of 10 settings": Call(changed_setting(10), commits=1),
    "a change of one of 10,000 settings": Call(changed_setting(FLAGS), commits=1, is_for_many=False),
    "a session": Call(on_name(session), commits=2),
    "a read lock": Call(on_name(lambda c, name, _: hold(c.rwlock(name).read())), LOCK, commits=2),
    "a semaphore": Call(on_name(hold_permit), LOCK, commits=2),
    "an election": Call(on_name(lead), LOCK, commits=2),
    "a sticky lock": Call(on_recipe(lambda c, name: c.sticky_lock(name), hold), LOCK),
    "two locks as one": Call(on_name(lambda c, name, _: hold(c.multi_lock([f"{name}a", f"{name}b"]))), commits=2),
    "`increment` of a counter": Call(
        on_recipe(lambda c, name: c.counter(name), lambda counter, _: counter.increment()), INCR, commits=1
    ),
    "`get` of a counter": GET._replace(
        quorate=on_recipe(lambda c, name: c.counter(name), lambda counter, _: counter.get())
    ),
    "an item of 100 kB through a queue": ITEM._replace(value_bytes=LARGE),
    "`size` of a queue": Call(
        on_recipe(lambda c, name: c.queue(name), lambda queue, _: queue.size()),
        on_name(lambda r, name, _: r.llen(name)),
        round_trips=1,
    ),
    "`join` and `leave` of a group": Call(on_recipe(lambda c, name: c.group(name), join_and_leave), commits=2),
    "`members` of a group": Call(
        on_recipe(lambda c, name: c.group(name), lambda group, _: group.members()),
        on_name(lambda r, name, _: r.smembers(name)),
        round_trips=1,
    ),
    "a barrier of one": Call(on_recipe(lambda c, name: c.barrier(name, 1), lambda gate, _: gate.wait()), commits=1),
    "a double barrier of one": Call(on_recipe(lambda c, name: c.double_barrier(name, 1), enter_and_leave), commits=2),
    "`register` and `close` of a service": Call(on_name(register), commits=2),
    "`discover`": Call(on_service(lambda services, name: services.discover(name)), round_trips=1),
    "`pick`": Call(on_service(lambda services, name: services.pick(name))),
    "`hit` of a limiter": Call(
        on_recipe(lambda c, name: c.limiter(name, rate=10**7), lambda limiter, _: limiter.hit("customer")),
        MAIN["`increment` with a ttl"].redis,
    ),
    "`get` of a cache": Call(cached(lambda cache: cache.get(7)), GET.redis),
    "`invalidate` of a cache": Call(cached(lambda cache: cache.invalidate(8)), commits=2),
    "`status`": Call(on_name(lambda c, name, _: c.status()), on_name(lambda r, name, _: r.info())),
}
