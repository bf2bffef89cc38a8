"""The rate limiter on a real node. `test_limiter_under_faults.py` has the laws that depend on time."""

from __future__ import annotations

import asyncio
import enum
import gc
import os
import pickle
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from quorate.errors import InvalidArgument, NoQuorum, Rejected, StoreFull
from recipes.waiting import until

pytestmark = pytest.mark.native

DAY = 86_400


def commits(client: Any) -> int:
    """Return how often a limiter of this namespace has written."""
    return sum(row.version for row in client.range(prefix=".quorate/limiter/") if row.key.endswith(b"/buckets"))


def allowed(limiter: Any, key: Any, hits: int) -> int:
    return sum(bool(limiter.hit(key)) for _ in range(hits))


def test_small_limit_is_exact(client: Any) -> None:
    logins = client.limiter("logins", rate=5, per=DAY)
    verdicts = [logins.hit("anna") for _ in range(6)]
    assert [(bool(verdict), verdict.remaining) for verdict in verdicts] == [
        *((True, remaining) for remaining in (4, 3, 2, 1, 0)),
        (False, 0),
    ]
    assert [verdict.retry_after for verdict in verdicts[:5]] == [0.0] * 5
    assert DAY / 5 - 600 < verdicts[5].retry_after <= DAY / 5
    assert commits(client) == 5
    assert logins.hit("ben")
    assert repr(logins) == "<Limiter 'logins', 5 per 86400 s, burst 5>"
    assert repr(logins.hit("ben")) == "Verdict(allowed=True, remaining=3, retry_after=0.0)"


def test_one_process_gets_the_whole_burst_with_few_commits(client: Any) -> None:
    limiter = client.limiter("api", rate=1, per=DAY, burst=1000)
    assert [limiter.hit("anna").remaining for _ in range(1000)] == list(range(999, -1, -1))
    assert not limiter.hit("anna")
    assert commits(client) < 100


def test_flood_of_refused_hits_sends_nothing(threads: quorate.Client) -> None:
    limiter = threads.limiter("logins", rate=3, per=DAY)
    assert allowed(limiter, "anna", 3) == 3
    revision = threads.put("before", b"")
    assert allowed(limiter, "anna", 10_000) == 0
    assert threads.put("after", b"") == revision + 1


def test_clients_share_a_bucket_and_hold_a_quarter_at_most(one_node: Any, threads: quorate.Client) -> None:
    clients = [quorate.connect(url_of(one_node)) for _ in range(4)]
    limiters = [other.namespace(threads._core.prefix).limiter("api", rate=1, per=DAY, burst=400) for other in clients]
    try:
        taken = sum(allowed(limiter, "anna", 40) for limiter in limiters)
        assert taken == 160
        assert 0 < sum(limiter._refills.buckets.held("anna") for limiter in limiters) <= 100
        taken += allowed(limiters[0], "anna", 400)
        assert 300 <= taken <= 400
        assert taken + sum(allowed(limiter, "anna", 100) for limiter in limiters) <= 400
    finally:
        for other in clients:
            other.close()


def test_closing_a_client_returns_its_tokens(one_node: Any, threads: quorate.Client) -> None:
    with quorate.connect(url_of(one_node)) as other:
        limiter = other.namespace(threads._core.prefix).limiter("api", rate=1, per=DAY, burst=400)
        assert allowed(limiter, "anna", 100) == 100
        until(lambda: limiter._refills.buckets.held("anna"))
    assert allowed(threads.limiter("api", rate=1, per=DAY, burst=400), "anna", 400) == 300
    with pytest.raises(Rejected, match="closed"):
        limiter.hit("anna")


@pytest.mark.parametrize("burst", [7, 300])
def test_concurrent_threads_get_exactly_the_burst(threads: quorate.Client, burst: int) -> None:
    limiter = threads.limiter("api", rate=1, per=DAY, burst=burst)
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: allowed(limiter, "anna", 60), range(8))) == burst


def test_concurrent_tasks_share_commits_and_a_canceled_one_disturbs_none(threads: quorate.Client) -> None:
    async def main() -> list[Any]:
        limiter = quorate.aio.Client(threads._core).limiter("api", rate=1, per=DAY, burst=600)
        hits = [asyncio.create_task(limiter.hit(number % 2)) for number in range(2000)]
        await asyncio.sleep(0)
        hits[0].cancel()
        return await asyncio.gather(*hits[1:])

    assert sum(map(bool, asyncio.run(main()))) in (1199, 1200)
    assert commits(threads) < 200


def test_costs_are_taken_whole_or_not_at_all(client: Any) -> None:
    limiter = client.limiter("bytes", rate=1, per=DAY, burst=100)
    verdicts = [limiter.hit("anna", cost) for cost in (30, 30, 50, 0, 40, 1)]
    assert [(bool(verdict), verdict.remaining) for verdict in verdicts] == [
        (True, 70), (True, 40), (False, 40), (True, 40), (True, 0), (False, 0),
    ]  # fmt: skip
    assert 9 * DAY < verdicts[2].retry_after <= 10 * DAY


def test_reset_fills_the_bucket_for_all_processes(one_node: Any, client: Any) -> None:
    limiter = client.limiter("logins", rate=2, per=DAY)
    prefix = getattr(client, "_thing", client)._core.prefix
    with quorate.connect(url_of(one_node)) as other:
        elsewhere = other.namespace(prefix).limiter("logins", rate=2, per=DAY)
        assert (allowed(limiter, 7, 3), allowed(elsewhere, "7", 1), allowed(elsewhere, "ben", 3)) == (2, 0, 2)
        limiter.reset(b"7")
        assert limiter.hit(7)
        until(lambda: elsewhere.hit("7"))
        assert not elsewhere.hit("7")
        assert not elsewhere.hit("ben")


def test_reset_forgives_tokens_that_were_not_reported_yet(threads: quorate.Client) -> None:
    limiter = threads.limiter("api", rate=1, per=DAY, burst=200)
    assert allowed(limiter, "anna", 90) == 90
    limiter.reset("anna")
    assert allowed(limiter, "anna", 300) == 200


def test_full_buckets_leave_nothing_in_the_store(threads: quorate.Client) -> None:
    limiter = threads.limiter("api", rate=100)
    assert all(limiter.hit(key) for key in range(20))
    limiter.reset(3)
    until(lambda: not threads.range())


def test_waiting_for_retry_after_is_enough(threads: quorate.Client) -> None:
    async def main() -> None:
        limiter = quorate.aio.Client(threads._core).limiter("api", rate=50, burst=1)
        refusals = 0
        while refusals < 3:
            if not (verdict := await limiter.hit("anna")):
                refusals += 1
                await asyncio.sleep(verdict.retry_after + 0.001)  # a timer of asyncio may be that early
                assert await limiter.hit("anna")

    asyncio.run(main())


def test_changed_figures_apply_to_the_debt_of_a_key(threads: quorate.Client) -> None:
    assert allowed(threads.limiter("api", rate=1, per=DAY, burst=10), "anna", 8) == 8
    assert allowed(threads.limiter("api", rate=1, per=DAY, burst=5), "anna", 8) == 0
    assert allowed(threads.limiter("api", rate=1, per=DAY, burst=15), "anna", 15) == 7
    until(lambda: threads.limiter("api", rate=1000, burst=5).hit("anna"))


def test_limiters_that_are_made_for_each_request_share_their_tokens(threads: quorate.Client) -> None:
    assert all(threads.limiter("api", rate=1, per=DAY, burst=1000).hit("anna") for _ in range(500))
    assert commits(threads) < 50


def test_limiter_that_was_never_hit_is_collected(threads: quorate.Client) -> None:
    refills = weakref.ref(threads.limiter("api", rate=1)._refills)
    gc.collect()
    assert refills() is None


@pytest.mark.filterwarnings("ignore:This process.*multi-threaded:DeprecationWarning")
def test_forked_child_does_not_spend_the_tokens_of_its_parent(one_node: Any, threads: quorate.Client) -> None:
    with quorate.connect(url_of(one_node), timeout=60) as remote:
        limiter = remote.namespace(threads._core.prefix).limiter("api", rate=1, per=DAY, burst=200)
        assert allowed(limiter, "anna", 50) == 50
        until(lambda: limiter._refills.buckets.held("anna"))
        if (child := os.fork()) == 0:
            try:
                os._exit(allowed(limiter, "anna", 200))
            finally:
                os._exit(255)
        in_child = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert 100 <= in_child <= 150 - allowed(limiter, "anna", 200)


def test_stopped_node_and_full_store_follow_when_cut_off(caplog: pytest.LogCaptureFixture) -> None:
    with quorate.Node("alone", durability="memory") as node, node.client() as client:
        node.wait_ready(60)
        limiters = [client.limiter("api", rate=5, per=DAY, when_cut_off=way) for way in ("raise", "deny", "allow")]
        assert limiters[0].hit("anna")
        client.set_limits(keys=2)
        with pytest.raises(StoreFull, match="KEYS"):
            limiters[0].hit("ben")
        assert [bool(limiter.hit("ben")) for limiter in limiters[1:]] == [False, True]
        assert limiters[1].hit("anna").remaining == 3
        node.stop()
        for _ in range(2):
            with pytest.raises(quorate.NodeFailed):
                limiters[0].hit("anna")
            assert [bool(limiter.hit("anna")) for limiter in limiters[1:]] == [False, True]
    assert caplog.text.count("the limiter 'api' cannot ask the cluster") == 1


def test_node_without_a_majority_raises_no_quorum_after_the_timeout(tmp_path: Any) -> None:
    with quorate.Node(
        "lonely", durability="memory", listen="127.0.0.1:0", size=3, peers=[f"unix:{tmp_path}/a"]
    ) as node:
        limiter = node.client().limiter("api", rate=5, timeout=0.05)
        with pytest.raises(NoQuorum, match="the limiter 'api' holds no tokens for this key"):
            limiter.hit("anna")


class Plan(enum.StrEnum):
    FREE = "free"


def test_spellings_of_a_key_share_its_bucket(threads: quorate.Client) -> None:
    limiter = threads.limiter("api", rate=3, per=DAY)
    for keys in ([-7, "-7", b"-7"], ["grüße", "grüße".encode(), "grüße"], [Plan.FREE, "free", b"free"], ["", b"", ""]):
        assert [limiter.hit(key).remaining for key in keys] == [2, 1, 0]
    assert [limiter.hit(key).remaining for key in (b"\xff", b"\xff", b"\xfe")] == [2, 1, 2]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rate": 0}, "invalid rate 0"),
        ({"rate": True}, "invalid rate True"),
        ({"rate": "100/s"}, "invalid rate '100/s'"),
        ({"rate": float("nan")}, "invalid rate nan"),
        ({"rate": 0.5}, "pass burst= too"),
        ({"rate": 1, "per": -1}, "invalid per -1"),
        ({"rate": 1, "burst": 0}, "invalid burst 0"),
        ({"rate": 1, "burst": 2.5}, "invalid burst 2.5"),
        ({"rate": 1, "burst": 10**9}, "must fill within"),
        ({"rate": 1, "when_cut_off": "open"}, "invalid when_cut_off 'open'"),
        ({"rate": 1, "timeout": 0}, "invalid timeout 0"),
    ],
)
def test_invalid_options_are_refused(threads: quorate.Client, options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        threads.limiter("api", **options)


@pytest.mark.parametrize(
    ("key", "cost", "message"),
    [
        (None, 1, "invalid key None"),
        (True, 1, "invalid key True"),
        (1.0, 1, "invalid key 1.0"),
        ("\ud800", 1, "not valid UTF-8"),
        ("k" * 4096, 1, "key too long"),
        ("anna", -1, "invalid cost -1"),
        ("anna", 1.5, "invalid cost 1.5"),
        ("anna", True, "invalid cost True"),
        ("anna", 11, "from 0 to the limiter's burst, 10"),
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_invalid_hits_are_refused_even_if_outages_allow(
    threads: quorate.Client, key: Any, cost: Any, message: str
) -> None:
    with pytest.raises(InvalidArgument, match=message):
        threads.limiter("api", rate=10, when_cut_off="allow").hit(key, cost)
    assert not threads.range()


def test_limiter_cannot_be_pickled(threads: quorate.Client) -> None:
    with pytest.raises(TypeError, match="cannot pickle"):
        pickle.dumps(threads.limiter("api", rate=1))
