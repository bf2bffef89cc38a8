"""`examples/gateway` under uvicorn and gunicorn, while its replicas are added, restarted, paused and killed."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import quorate
from polling import until
from quorate.client.flow import run
from quorate.recipes.partitioning.inspection import partitions_status
from recipes.gateway_replicas import EXAMPLE, PATIENCE, SERVERS, Load, Replicas, insist

UNSENT = "SELECT position FROM changes EXCEPT SELECT position FROM webhooks"


def test_gateway_has_fewer_than_100_lines() -> None:
    assert len((EXAMPLE / "gateway.py").read_text().splitlines()) < 100


def test_one_replica_limits_caches_and_adds_credits_once(tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool, Replicas(tmp_path, "uvicorn", lease=60) as replicas:
        replicas.start_nodes("bc")
        replicas.start("a")
        client = replicas.enter_context(quorate.connect(replicas.cluster_url, timeout=PATIENCE))
        for name in "Anna", "Ben":
            assert insist(lambda: replicas.ask("a", "PUT", f"/users/7?name={name}")).status_code == 200  # noqa: B023
            assert insist(lambda: replicas.ask("a", "GET", "/users/7")).json() == f"Hello, {name}"
        client.put("flags/greeting", b"Welcome")
        until(lambda: replicas.ask("a", "GET", "/users/7").text == '"Welcome, Ben"')
        until(lambda: not replicas.query(UNSENT))

        # With the same figures, this limiter empties the bucket of the gateway's.
        limiter = client.limiter("api", rate=20)

        def refusal() -> tuple[int, str] | None:
            while limiter.hit("greedy"):
                pass
            answer = replicas.ask("a", "GET", "/users/7", customer="greedy")
            return (answer.status_code, answer.headers["Retry-After"]) if answer.status_code == 429 else None

        assert until(refusal) == (429, "1")
        assert replicas.ask("a", "GET", "/users/7", customer="a/b", timeout=PATIENCE).status_code == 422

        (tmp_path / "fail-7").touch()
        assert insist(lambda: replicas.add_credits("a", 7)).status_code == 500
        finish = replicas.hang(pool, "a", 7)
        assert replicas.add_credits("a", 7, timeout=PATIENCE).status_code == 409
        assert finish().json() == insist(lambda: replicas.add_credits("a", 7)).json()
        assert insist(lambda: replicas.add_credits("a", 7, amount=6)).status_code == 422
        assert client.get("credits/7").value == b"5"


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("server", SERVERS)
def test_replicas_are_added_restarted_paused_and_killed_under_load(tmp_path: Path, server: str) -> None:
    workers = {"uvicorn": 1, "gunicorn": 4}[server]
    with ThreadPoolExecutor() as pool, Replicas(tmp_path, server, lease=10) as replicas:
        replicas.start("abc")
        client = replicas.enter_context(quorate.connect(replicas.cluster_url, timeout=PATIENCE))

        def is_shared_by(count: int) -> bool:
            shares = [len(one.partitions) for one in run(partitions_status(client._core, "changes", PATIENCE)).members]
            return len(shares) == count * workers and sum(shares) == 64 and max(shares) - min(shares) <= 1

        def settle(count: int) -> None:
            until(lambda: is_shared_by(count), PATIENCE)
            load.wait_for_progress()

        with Load(replicas) as load:
            settle(3)
            replicas.start("d")
            settle(4)
            replicas.stop("a")
            settle(3)
            replicas.start("a")
            settle(4)
            # Planned moves repeat no webhook. A machine that is too busy may have caused an unplanned one.
            repeated = replicas.query("SELECT position FROM webhooks WHERE received > 1")
            assert not repeated or "has lost its partitions" in replicas.log or "the function of" in replicas.log

            finish = replicas.hang(pool, "b", 1)
            with replicas.paused("b"):
                answer = insist(lambda: replicas.add_credits("c", 1))
                assert answer.status_code == 200
                settle(3)
            late = finish()
            assert late.status_code == 503 or late.json() == answer.json()
            settle(4)

            finish = replicas.hang(pool, "c", 2)
            replicas.kill("c")
            assert insist(lambda: replicas.add_credits("a", 2)).status_code == 200
            assert finish().status_code == 599
            settle(3)
            replicas.start("c")
            settle(4)

        load.check_rate()
        credits = {row.key: row.value for row in client.range(prefix="credits/")}
        assert credits == {b"credits/%d" % user: b"5" for user in (1, 2, *load.credited)}
        until(lambda: not replicas.query(UNSENT), PATIENCE)
