"""Standing candidacies, for threads and for asyncio."""

from __future__ import annotations

import asyncio
import gc
import math
import queue
import subprocess
import sys
import threading
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from recipes.waiting import ThreadCall, end_session, queue_of, until


def test_candidates_take_turns(client: Any) -> None:
    election, events = client.election("e"), []

    def stand(name: str) -> Any:
        return election.candidate(
            name.encode(),
            on_elected=lambda term: events.append(f"+{name}"),
            on_deposed=lambda: events.append(f"-{name}"),
        )

    with stand("a") as first:
        token = first.wait(math.inf).token
        with stand("b") as second:
            until(election.waiters)
            second.resign()
            assert (second.term, second.wait(0.01)) == (None, None)
            assert (repr(first), repr(second)) == ("<Candidate 'e', leading>", "<Candidate 'e', campaigning>")
            first.resign()
            assert second.wait(30).token > token
            assert (first.term, election.leader().value) == (None, b"b")
        assert first.wait(30).held
    assert events == ["+a", "-a", "+b", "-b", "+a", "-a"]
    assert (first.wait(math.inf), election.leader()) == (None, None)


def test_closed_standby_leaves_the_queue_and_ends_its_waits(client: Any) -> None:
    with client.election("e").campaign():
        with client.election("e").candidate() as standby:
            wait = ThreadCall(lambda: standby.wait(math.inf))
            until(lambda: queue_of(client, "e") == (1, 1))
        assert wait.result() is None
        until(lambda: queue_of(client, "e") == (1, 0))


def test_dropped_candidate_campaigns_again_after_each_loss(threads: quorate.Client) -> None:
    events: queue.Queue[Any] = queue.Queue()
    losses: list[str] = []
    election = threads.election("e", on_lost=losses.append)
    election.candidate(on_elected=lambda term: events.put(term.token), on_deposed=lambda: events.put("deposed"))
    gc.collect()
    tokens = [events.get(timeout=60)]
    for lose in (lambda: election.force_release("test"), lambda: end_session(threads)):
        lose()
        assert events.get(timeout=60) == "deposed"
        tokens.append(events.get(timeout=60))
    assert tokens == sorted(set(tokens))
    until(lambda: len(losses) == 2)


@pytest.mark.parametrize("call", ["candidate.close", "candidate.resign", "term.resign", "client.close"])
def test_on_deposed_returns_before_the_release(one_node: Any, call: str) -> None:
    with one_node.client() as client, one_node.client() as other:
        leaders = []
        candidate = client.election(call).candidate(on_deposed=lambda: leaders.append(other.election(call).leader()))
        term = candidate.wait(30)
        subject, method = call.split(".")
        getattr({"candidate": candidate, "term": term, "client": client}[subject], method)()
        assert [leader.token for leader in leaders] == [term.token]
        assert not term.held
        candidate.close()


def test_failed_on_elected_is_logged_and_tried_again(
    client: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.recipes.candidacy.PAUSE_SECONDS", 0.01)
    events = []

    def start(term: Any) -> None:
        events.append(term.token)
        if len(events) == 1:
            raise OSError("the port is taken")

    with client.election("e").candidate(on_elected=start, on_deposed=lambda: events.append("stop")) as candidate:
        token = candidate.wait(30).token
        assert events[1:] == ["stop", token]
        assert events[0] < token
    assert "on_elected of the election 'e' raised" in caplog.text


def test_refused_campaign_is_reported_and_repeated(caplog: pytest.LogCaptureFixture) -> None:
    with quorate.local() as client, client.session():
        client.set_limits(sessions=1)
        candidate = client.election("e").candidate()
        with pytest.raises(quorate.LimitExceeded, match="SESSIONS"):
            candidate.wait(math.inf)
        client.set_limits(sessions=100)
        term = until(lambda: candidate.term)
        assert candidate.wait(math.inf) is term  # the refusal is forgotten
    assert caplog.text.count("cannot campaign") == 1


def test_callback_may_close_its_own_client(one_node: Any) -> None:
    deposed = threading.Event()
    with one_node.client() as client:
        client.election("closes itself").candidate(on_elected=lambda term: client.close(), on_deposed=deposed.set)
        assert deposed.wait(30)


def test_close_ends_a_loop_in_on_elected(threads: quorate.Client) -> None:
    ends = []
    with threads.election("e").candidate(on_elected=lambda term: ends.append(until(lambda: not term.held))) as one:
        until(lambda: one.term)
    assert ends == [True]


def test_running_coroutine_is_canceled_before_on_deposed(one_node: Any) -> None:
    async def main() -> list[Any]:
        events, started = [], asyncio.Event()

        async def work(term: Any) -> None:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                events.append("canceled")

        async def stop() -> None:
            await candidate.close()  # does not wait for itself
            events.append((await election.leader()).value)

        async with quorate.aio.connect(url_of(one_node)) as client:
            election = client.election("coroutines")
            candidate = election.candidate(b"me", on_elected=work, on_deposed=stop)
            await started.wait()
        return events

    assert asyncio.run(main()) == ["canceled", b"me"]


def test_canceled_close_of_a_client_ends_all_of_its_candidates(one_node: Any) -> None:
    async def main() -> None:
        stopping, may_stop = asyncio.Event(), asyncio.Event()

        async def stop() -> None:
            stopping.set()
            await may_stop.wait()

        async with quorate.aio.connect(url_of(one_node)) as client:
            candidates = [client.election(f"closing {name}").candidate(on_deposed=stop) for name in "ab"]
            for candidate in candidates:
                assert await candidate.wait(30)
            closing = asyncio.ensure_future(client.close())
            await stopping.wait()
            closing.cancel()
            may_stop.set()
            await asyncio.to_thread(until, lambda: all("closed" in repr(candidate) for candidate in candidates))

    asyncio.run(main())


PROGRAM = """
import contextlib, math, os, signal, sys
import quorate

if "gevent" in sys.modules:
    gevent.get_hub().loop.install_sigchld()  # or gevent misses a child that ends at once
with quorate.connect(sys.argv[1], timeout=30) as client:
    election = client.election(f"program {os.getpid()}")
    leader = election.candidate(on_deposed=lambda: print("deposed", flush=True))
    term = leader.wait()
    election.candidate().close()
    if not (child := os.fork()):
        with contextlib.suppress(quorate.NodeFailed):
            os._exit(leader.wait() is None or 2)
        leader.close()
        os._exit(leader.wait(math.inf) is not None)
    assert os.waitpid(child, 0)[1] == 0 and election.leader().token == term.token
    standby = election.candidate()
    if "gevent" in sys.modules:  # a plain handler would raise in whichever greenlet happens to run
        gevent.signal_handler(signal.SIGALRM, sys.exit)
    else:
        signal.signal(signal.SIGALRM, lambda *_: standby.close())
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    assert standby.wait(math.inf) is None
"""


@pytest.mark.parametrize("patch", ["", "import gevent.monkey; gevent.monkey.patch_all()"], ids=["threads", "gevent"])
def test_candidate_ignores_a_forked_child_and_ends_by_a_signal(one_node: Any, patch: str) -> None:
    command = [sys.executable, "-c", patch + PROGRAM, url_of(one_node)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "deposed\n"), done.stderr
