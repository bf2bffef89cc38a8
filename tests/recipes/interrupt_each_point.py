"""Interrupts a `with` block at each point where Python handles a signal, and checks that the cluster keeps nothing.

Run it with one of the ``CASES`` and with ``QUORATE_URL``. It prints the number of points.
"""

import _thread
import gc
import itertools
import signal
import sys
import time

import quorate
from quorate.client.flow import run

PATIENCE_SECONDS = 30.0


class BodyError(Exception):
    """An ordinary error in the body of a block."""


class NextSignal:
    """Makes SIGINT pending when it is dropped. That runs no Python code, so the next point gets the signal."""

    __del__ = staticmethod(_thread.interrupt_main)


def interrupt(point, make, body):
    """Raise KeyboardInterrupt at this point of a block, and return where. Return None if the block ends before it."""
    place, is_armed = None, False

    def on_signal(number, frame):
        nonlocal point, place
        if not is_armed:
            return None
        point -= 1
        if point:
            return NextSignal()
        place = f"{frame.f_code.co_qualname}, line {frame.f_lineno}"
        raise KeyboardInterrupt

    signal.signal(signal.SIGINT, on_signal)
    gc.disable()  # Python drops an exception that is raised in a callback of the collector
    try:
        is_armed = True
        NextSignal()
        with make() as handle:
            body(handle)
        is_armed = False
    except KeyboardInterrupt, BodyError:
        is_armed = False
    gc.enable()
    return place


def holders(client):
    core = client._core
    permits = [run(core.backend.permit(core.prefix + name, 10, 60.0)) for name in (b"x", b"y")]
    return [permit for permit in permits if permit and permit.queue]


def owned_keys(client):
    core = client._core
    page = run(core.backend.range(core.prefix, core.prefix + b"\xff", 0, False, 60.0))
    return [row for row in page.rows if row.session]


def is_sticky_lock_taken(client):
    """The last holder keeps a sticky lock, so another handle asks for it."""
    lock = client.sticky_lock("x")
    if not lock.acquire(PATIENCE_SECONDS):
        return True
    lock.release()
    return False


def join_partitions(client):
    return client.partitions("x", 1, lambda partition: partition.wait(), stop_seconds=2 * PATIENCE_SECONDS)


BLOCKS = {
    "lock": (lambda client: client.lock("x"), holders),
    "reentrant": (lambda client: client.lock("x", reentrant=True), holders),
    "max_hold": (lambda client: client.lock("x", max_hold=600.0), holders),
    "background": (lambda client: client.lock("x", background_release=True), holders),
    "multi_lock": (lambda client: client.multi_lock(["x", "y"]), holders),
    "rwlock": (lambda client: client.rwlock("x").write(), holders),
    "sticky": (lambda client: client.sticky_lock("x"), is_sticky_lock_taken),
    "semaphore": (lambda client: client.semaphore("x", 2).acquire(2), holders),
    "election": (lambda client: client.election("x").campaign(b"me"), holders),
    "candidate": (lambda client: client.election("x").candidate(b"me"), holders),
    "group": (lambda client: client.group("x").join("me"), owned_keys),
    "item": (lambda client: client.queue("x").get(), owned_keys),
    "double_barrier": (lambda client: client.double_barrier("x", 1), owned_keys),
    "partitions": (join_partitions, owned_keys),
    "service": (lambda client: client.services.register("x", "127.0.0.1", 80), owned_keys),
    "session": (lambda client: client.session(), owned_keys),
}
"""For each kind of block: what it enters, and what finds its remains in a namespace."""

CASES = [
    *((kind, "pass") for kind in BLOCKS),
    *((kind, "raise") for kind in ("lock", "election", "group", "item", "service", "session")),
    ("lock", "release"), ("election", "resign"), ("candidate", "close"), ("group", "leave"), ("item", "ack"),
    ("item", "reject"), ("partitions", "close"), ("service", "close"), ("session", "close"),
]  # fmt: skip
"""A kind of block, and how its body ends: it passes, raises, or lets go with this method."""


def interrupt_block(client, kind, ending, point):
    make, _ = BLOCKS[kind]

    def body(handle):
        if kind == "candidate":
            handle.wait()
        elif kind == "session":
            client.put("x", b"", session=handle)
        if ending == "raise":
            raise BodyError
        if ending != "pass":
            getattr(handle, ending)()
            raise BodyError  # otherwise the end of a lock's block raises Rejected

    if kind == "item":
        client.queue("x").put(b"work")
    return interrupt(point, lambda: make(client), body)


def wait_until_nothing_remains(client, kind, place):
    _, find_remains = BLOCKS[kind]
    deadline = time.monotonic() + PATIENCE_SECONDS
    while remains := find_remains(client):
        assert time.monotonic() < deadline, f"after an interruption in {place}: {remains}"
        time.sleep(0.002)


def main(kind, ending):
    interrupted = []
    with quorate.connect(timeout=60.0) as client:
        # A whole block starts the client's threads. tests/client/test_interrupted_starts.py interrupts that.
        interrupt_block(client.namespace("whole/"), kind, ending, -1)
        for point in itertools.count(1):
            namespace = client.namespace(f"{point}/")
            if (place := interrupt_block(namespace, kind, ending, point)) is None:
                break
            interrupted.append((namespace, place))
            wait_until_nothing_remains(namespace, kind, place)
        for namespace, place in interrupted:  # again, because a request may have been on its way
            wait_until_nothing_remains(namespace, kind, place)
    print(len(interrupted))


if __name__ == "__main__":
    main(*sys.argv[1:])
