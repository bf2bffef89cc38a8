"""A pool lends one thread to many requests, so the thread alone does not identify the holder of a lock."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest
from fastapi import Depends, FastAPI

import quorate
from api.faces import url_of
from polling import until
from recipes.waiting import force_release_all, queue_of

LOCKS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("x", timeout=60),
    "reentrant": lambda client: client.lock("x", timeout=60, reentrant=True),
    "multi_lock": lambda client: client.multi_lock(["x", "y"], timeout=60, reentrant=True),
    "sticky_lock": lambda client: client.sticky_lock("x", timeout=60),
}
REQUESTS = 6


def check_requests(client: quorate.Client, name: str, dependency: Callable[[], Iterator[None]]) -> None:
    """Send requests, each while the earlier ones hold or wait, so that it gets the thread of the first."""
    app, inside, first_may_end = FastAPI(), [], asyncio.Event()

    @app.get("/", dependencies=[Depends(dependency)])
    async def work() -> int:
        inside.append(True)
        await first_may_end.wait()
        await asyncio.sleep(0.001)
        count = len(inside)
        inside.pop()
        return count

    async def send() -> list[int]:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as http:
            requests = []
            for waiters in range(REQUESTS):
                requests.append(asyncio.create_task(http.get("/")))
                while len(inside) + queue_of(client, name)[1] <= waiters and not requests[-1].done():
                    await asyncio.sleep(0.005)
            first_may_end.set()
            return [response.json() for response in await asyncio.gather(*requests)]

    assert asyncio.run(asyncio.wait_for(send(), 60)) == [1] * REQUESTS


@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.parametrize("style", ["block", "calls"])
def test_requests_pass_a_dependency_one_at_a_time(threads: quorate.Client, kind: str, style: str) -> None:
    lock = LOCKS[kind](threads)
    with lock:  # the requests inherit the context of this thread
        pass

    def block() -> Iterator[None]:
        with lock:
            yield

    def calls() -> Iterator[None]:
        lock.acquire()
        try:
            yield
        finally:
            lock.release()

    check_requests(threads, "x", block if style == "block" else calls)
    assert not lock.held


def test_requests_pass_a_new_write_lock_one_at_a_time(threads: quorate.Client) -> None:
    def dependency() -> Iterator[None]:
        with threads.rwlock("x", timeout=60).write():
            yield

    check_requests(threads, "x", dependency)


def test_requests_pass_a_distributed_lock_one_at_a_time(one_node: Any) -> None:
    def dependency() -> Iterator[None]:
        lock.acquire("pooled", 60)
        try:
            yield
        finally:
            lock.release("pooled")

    with quorate.DistributedLock(url_of(one_node)) as lock, one_node.client() as client:
        check_requests(client, "pooled", dependency)


@pytest.mark.parametrize("kind", LOCKS)
def test_request_that_lost_the_lock_does_not_release_that_of_the_next(threads: quorate.Client, kind: str) -> None:
    lock = LOCKS[kind](threads)
    contextvars.Context().run(lock.__enter__)
    for name in ("x", "y") if kind == "multi_lock" else ("x",):
        force_release_all(threads, name, "deploy")
    contextvars.Context().run(lock.__enter__)
    with pytest.raises(quorate.LockLost):
        contextvars.Context().run(lock.__exit__, None, None, None)
    assert lock.held
    contextvars.Context().run(lock.__exit__, None, None, None)
    assert not lock.held


def in_a_job(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function as a web server's pool does, in a new context."""
    return contextvars.Context().run(function, *arguments)


def seen_token(lock: Any) -> int | None:
    with contextlib.suppress(quorate.Rejected):
        return lock.tokens["x"] if hasattr(type(lock), "tokens") else lock.token
    return None


@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.parametrize("style", ["block", "calls"])
def test_request_that_lost_the_lock_never_sees_a_later_token(threads: quorate.Client, kind: str, style: str) -> None:
    lock = LOCKS[kind](threads)

    def block() -> Iterator[None]:
        with lock:
            yield

    def calls() -> Iterator[None]:
        lock.acquire()
        yield
        lock.release()

    first, second = (block() if style == "block" else calls() for _ in range(2))
    in_a_job(next, first)
    token = in_a_job(seen_token, lock)
    for name in ("x", "y") if kind == "multi_lock" else ("x",):
        force_release_all(threads, name, "deploy")
    until(lambda: not lock.held)
    in_a_job(next, second)
    assert in_a_job(lambda: (seen_token(lock), lock.held)) == (None, False)
    in_a_job(next, second, None)
    assert in_a_job(seen_token, lock) in (token, None)
    assert not in_a_job(lambda: lock.held)
    with pytest.raises(quorate.LockLost):
        in_a_job(next, first)


@pytest.mark.parametrize("kind", ["lock", "reentrant", "multi_lock"])
def test_refused_request_cannot_release_the_lock_of_another(threads: quorate.Client, kind: str) -> None:
    lock = LOCKS[kind](threads)

    def dependency() -> Iterator[None]:
        try:
            if lock.acquire(timeout=0):
                yield
        finally:
            lock.release()

    holder = dependency()
    in_a_job(next, holder)
    with pytest.raises(quorate.Rejected, match="not held by this"):
        in_a_job(next, dependency())
    assert lock.held
    in_a_job(next, holder, None)
    assert not lock.held


def test_holder_enters_again_through_a_generator_a_copied_context_and_an_event_loop(threads: quorate.Client) -> None:
    lock = threads.lock("x", reentrant=True, timeout=0)

    @contextlib.contextmanager
    def locked() -> Iterator[int]:
        with lock:
            yield lock.token

    def enter() -> int:
        with lock:
            return lock.token

    async def enter_in_a_task() -> int:
        return enter()

    with locked() as token:
        assert enter() == contextvars.copy_context().run(enter) == asyncio.run(enter_in_a_task()) == token


def test_later_job_of_the_same_thread_may_release(threads: quorate.Client) -> None:
    lock = threads.lock("x")
    assert contextvars.Context().run(lock.acquire)
    contextvars.Context().run(lock.release)
    assert not lock.held


@pytest.mark.parametrize("kind", LOCKS)
def test_task_neither_enters_nor_waits_for_the_synchronous_lock_of_another(threads: quorate.Client, kind: str) -> None:
    lock = LOCKS[kind](threads)

    async def hold(has_tried: asyncio.Event) -> None:
        with lock:
            await has_tried.wait()

    async def test() -> None:
        has_tried = asyncio.Event()
        holder = asyncio.create_task(hold(has_tried))
        await asyncio.sleep(0)
        with pytest.raises(quorate.Rejected):
            lock.acquire()
        has_tried.set()
        await holder

    contextvars.Context().run(asyncio.run, test())
