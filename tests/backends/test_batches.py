"""Concurrent writes of one client share transactions of the service, and keep their own outcomes."""

import asyncio

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import Indeterminate, LimitExceeded, op
from quorate.backends.client_session import ServiceSession
from quorate.backends.executor import Executor

COUNT = 12
IS_OPEN = op.exists("open")


@pytest.fixture
def together(monkeypatch):
    """Queue requests in the session of the latest write before it sends any. Return their outcomes, and the batches."""
    sessions, start = [], ServiceSession._start
    monkeypatch.setattr(ServiceSession, "_start", lambda session: sessions.append(session) or start(session))

    async def run(requests, writes=None):
        session, sizes, execute = sessions[-1], [], Executor.execute_batch
        await until(lambda: bool(session._idle.take()))
        with monkeypatch.context() as patch:
            patch.setattr(Executor, "execute_batch", lambda *given: sizes.append(len(given[1])) or execute(*given))
            outcomes = asyncio.gather(*requests, return_exceptions=True)
            await until(lambda: len(session._requests), writes or len(requests))
            session._idle.put(True)
            session._start()
            return await outcomes, sizes

    return run


def put_if(client, condition, *keys):
    return client.transaction().when(condition).then(*(op.put(key, b"") for key in keys)).commit()


@in_event_loop
async def test_puts_under_one_condition_share_a_transaction(plain_url, together):
    async with quorate.aio.connect(plain_url, timeout=PATIENCE) as client:
        await client.put("open", b"")
        requests = [put_if(client, IS_OPEN, "a"), put_if(client, IS_OPEN, "b", "c"), put_if(client, IS_OPEN, "d")]
        results, sizes = await together(requests)
        assert ([(result.succeeded, len(result.results)) for result in results], sizes) == (
            [(True, 1), (True, 2), (True, 1)], [3]
        )  # fmt: skip
        await client.delete("open")
        results, sizes = await together([put_if(client, IS_OPEN, key) for key in "ef"])
        assert ([result.succeeded for result in results], sizes) == ([False, False], [2])
        assert [row.key for row in await client.range("a", "z")] == [b"a", b"b", b"c", b"d"]


@in_event_loop
async def test_transactions_that_could_affect_each_other_run_one_after_the_other(plain_url, together):
    async with quorate.aio.connect(plain_url, timeout=PATIENCE) as client:
        await client.put("open", b"")
        requests = [
            put_if(client, op.missing("a"), "a"), put_if(client, op.missing("a"), "b"),  # a compared key
            put_if(client, IS_OPEN, "c"), put_if(client, IS_OPEN, "c"),  # the same key
            client.transaction().when(IS_OPEN).then(op.delete("open")).commit(), put_if(client, IS_OPEN, "d"),
            client.transaction().when(IS_OPEN).then(op.put("e", b"")).otherwise(op.put("f", b"")).commit(),
        ]  # fmt: skip
        results, sizes = await together(requests)
        assert [result.succeeded for result in results] == [True, False, True, True, True, False, False]
        assert sizes == [1] * len(requests)
        assert [row.key for row in await client.range("a", "z")] == [b"a", b"c", b"f"]


@pytest.mark.parametrize(("error", "expected_sizes"), [(LimitExceeded, [2, 1, 1]), (Indeterminate, [2])])
@in_event_loop
async def test_batch_is_repeated_in_parts_only_if_it_has_not_happened(
    deployments, together, monkeypatch, error, expected_sizes
):
    def execute_or_fail(executor, commands, until):
        if any(command.then[0].key.endswith(b"refused") for command in commands):
            raise error("it has failed")
        return execute(executor, commands, until)

    async with quorate.aio.connect(deployments.new("postgres", "plain").url, timeout=PATIENCE) as client:
        await client.put("open", b"")
        execute = Executor.execute_batch
        monkeypatch.setattr(Executor, "execute_batch", execute_or_fail)
        (first, second), sizes = await together([put_if(client, IS_OPEN, key) for key in ("a", "refused")])
    assert (isinstance(first, error), type(second), sizes) == (error is Indeterminate, error, expected_sizes)
    assert first is not second  # enqueue() writes the id of its task into the error


@in_event_loop
async def test_concurrent_enqueues_share_a_commit(deployments, together):
    app = q.App("shop")

    @app.task
    def work(number: int) -> None: ...

    async with app.connect(deployments.new("postgres", "plain").url):
        await work.at(timeout=PATIENCE).aenqueue(0)
        requests = [work.at(timeout=PATIENCE).aenqueue(number) for number in range(COUNT)]
        ids, sizes = await together(requests, writes=2)  # the first call writes at once, and the others together
    assert ({type(id) for id in ids}, len(set(ids)), sizes) == ({str}, COUNT, [1, 1])
