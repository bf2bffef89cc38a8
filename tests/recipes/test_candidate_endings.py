"""However a candidate ends in order, it leads until ``on_deposed`` has returned, and nothing hangs."""

from __future__ import annotations

import asyncio
import functools
import queue
import subprocess
import sys
import threading
import time
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from recipes.waiting import ThreadCall, until

PROGRAM = """
import asyncio, multiprocessing, os, sys, threading
import quorate, quorate.aio

NAME = f"ending {os.getpid()}"

def client_of(module):
    return module.connect(sys.argv[1], timeout=30) if sys.argv[1] else module.local()

def refuse(thread):
    raise RuntimeError("can't start new thread")

def stand(**options):
    election = client_of(quorate).election(NAME, **options)
    assert election.candidate(b"me", on_deposed=lambda: print(election.leader().value, flush=True)).wait(30)

async def stand_in_loop():
    async def stop():
        print((await election.leader()).value)

    election = (await client_of(quorate.aio)).election(NAME)
    assert await election.candidate(b"me", on_deposed=stop).wait(30)
"""
GEVENT = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
import gevent.monkey; gevent.monkey.patch_all()
"""
ENDINGS = {
    "exit": "stand(); sys.exit()",
    "full lease": "stand(full_lease=True)",
    "later thread": "threading.Thread(target=stand).start()",
    "child": "child = multiprocessing.get_context('fork').Process(target=stand); child.start(); child.join()",
    "asyncio.run": "asyncio.run(stand_in_loop())",
    "stopped loop": "asyncio.new_event_loop().run_until_complete(stand_in_loop())",
    "closed loop": "loop = asyncio.new_event_loop(); loop.run_until_complete(stand_in_loop()); loop.close()",
    "no new threads": "stand(); threading.Thread.start = refuse",
    "closed loop, no new threads": (
        "loop = asyncio.new_event_loop(); "
        "loop.run_until_complete(stand_in_loop()); threading.Thread.start = refuse; loop.close()"
    ),
    "gevent": "stand()",
}


def run_program(program: str, url: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", program, url], capture_output=True, text=True, timeout=100)


@pytest.mark.parametrize(
    ("ending", "way"), [*((ending, "remote") for ending in ENDINGS), ("exit", "embedded"), ("asyncio.run", "embedded")]
)
def test_program_stops_its_work_while_it_leads(one_node: Any, ending: str, way: str) -> None:
    patch = GEVENT if ending == "gevent" else ""
    done = run_program(patch + PROGRAM + ENDINGS[ending], url_of(one_node) if way == "remote" else "")
    assert (done.returncode, done.stdout, done.stderr) == (0, "b'me'\n", "")


def test_stuck_callback_does_not_prevent_the_exit() -> None:
    ending = "one = quorate.local().election('e').candidate(on_deposed=threading.Event().wait); one.wait(30)\n"
    assert "stopped waiting" in run_program(f"{PROGRAM}{ending}one._candidacy._patience = 0.01", "").stderr


def test_callbacks_close_their_client(one_node: Any, caplog: pytest.LogCaptureFixture) -> None:
    leaders: queue.Queue[Any] = queue.Queue()
    with one_node.client() as client:

        def stop(election: Any) -> None:
            client.close()
            leaders.put(election.leader())

        elections = [client.election(f"closed inside {name}") for name in "ab"]
        candidates = [election.candidate(on_deposed=functools.partial(stop, election)) for election in elections]
        tokens = {candidate.wait(30).token for candidate in candidates}
        candidates[0].resign()
        assert {leaders.get(timeout=60).token for _ in tokens} == tokens
        until(lambda: "closed" in repr(client))
    assert "stopped waiting" not in caplog.text


@pytest.mark.parametrize("subject", ["client", "node"])
def test_coroutine_ends_its_client_or_node_in_another_task(subject: str, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async def stop() -> None:
            await asyncio.ensure_future(client.close() if subject == "client" else node.stop())
            leaders.append((await client.election("e").leader()).value)

        async with quorate.aio.Node("a", durability="memory") as node, node.client() as client:
            candidate = client.election("e").candidate(b"me", on_deposed=stop)
            await candidate.wait(30)
            await candidate.resign()
            await asyncio.to_thread(until, lambda: "closed" in repr(client) or not node.running)

    leaders: list[bytes] = []
    asyncio.run(main())
    assert leaders == [b"me"]
    assert "stopped waiting" not in caplog.text


def test_candidate_steps_down_before_its_node_stops_and_returns_with_it(
    tmp_path: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with quorate.Node("a", data_dir=tmp_path) as node, node.client() as client:
        election, leaders = client.election("e"), []
        candidate = election.candidate(on_deposed=lambda: leaders.append(election.leader().token))
        token = candidate.wait(30).token
        node.stop()
        assert leaders == [token]
        with pytest.raises(quorate.NodeFailed):
            candidate.wait(30)
        assert "cannot campaign" not in caplog.text
        node.start()
        assert candidate.wait(30).token > token


@pytest.mark.parametrize("call", ["close", "resign", "close of the client"])
def test_thread_that_on_deposed_joins_may_end_the_term(one_node: Any, call: str) -> None:
    leaders: queue.Queue[Any] = queue.Queue()
    has_returned = threading.Event()
    with one_node.client() as client:
        election = client.election(f"joined {call}")
        candidate = election.candidate(on_deposed=lambda: leaders.put(has_returned.wait(60) and election.leader()))
        token = candidate.wait(30).token
        candidate._candidacy._patience = 0.01
        ThreadCall(getattr(candidate, call, client.close)).result()
        has_returned.set()
        assert leaders.get(timeout=60).token == token


def test_end_of_the_loop_lets_a_running_on_deposed_finish(one_node: Any) -> None:
    async def main() -> Any:
        async def stop() -> None:
            stopping.set()
            await asyncio.wait([other_task])  # until asyncio.run cancels all tasks
            leaders.append((await election.leader()).value)

        stopping, other_task = asyncio.Event(), asyncio.ensure_future(asyncio.Event().wait())
        client = await quorate.aio.connect(url_of(one_node))
        election = client.election("running")
        candidate = election.candidate(b"me", on_elected=lambda term: candidate.resign(), on_deposed=stop)
        await stopping.wait()
        return client

    leaders: list[bytes] = []
    client = asyncio.run(main())
    assert leaders == [b"me"]
    asyncio.run(client.close())


def test_term_lasts_for_a_lease_if_the_end_of_the_loop_cancels_a_part_of_on_deposed(one_node: Any) -> None:
    async def main() -> Any:
        async def stop() -> None:
            stopping.set()
            await asyncio.gather(asyncio.Event().wait())  # in a task of its own

        async def resign(term: Any) -> None:
            times.append(time.monotonic())
            await term.resign()

        stopping = asyncio.Event()
        client = await quorate.aio.connect(url_of(one_node))
        client.election("gathering", lease=1).candidate(on_elected=resign, on_deposed=stop)
        await stopping.wait()
        return client

    times: list[float] = []
    asyncio.run(asyncio.run(main()).close())
    assert time.monotonic() - times[0] >= 1  # a slow machine only adds to it


def test_canceled_on_deposed_keeps_the_term_for_a_lease() -> None:
    async def stop() -> None:
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async def main() -> None:
        async with quorate.aio.local() as client:
            begun = time.monotonic()
            async with client.election("e", lease=1).candidate(on_deposed=stop) as candidate:
                await candidate.wait(30)
            assert time.monotonic() - begun >= 1  # a slow machine only adds to it

    asyncio.run(main())


@pytest.mark.parametrize(
    ("name", "callback", "advice"),
    [
        ("on_elected", lambda: None, r"takes \(term\), but"),
        ("on_deposed", lambda term: None, r"takes \(\), but"),
        ("on_deposed", lambda: (yield), "yields"),
        ("on_deposed", functools.partial(asyncio.sleep, 0), "use quorate.aio"),
    ],
)
def test_mistake_in_a_callback_shows_at_once(threads: quorate.Client, name: str, callback: Any, advice: str) -> None:
    with pytest.raises(quorate.InvalidArgument, match=f"invalid {name} .*{advice}"):
        threads.election("e").candidate(**{name: callback})
