"""The console and the commands show which locks have a full lease, and when keys expire."""

import json
import re
import time

import pytest

import quorate
from cli.running import PATIENCE, invoke, until
from console.test_pages import confirm, target, visit, words
from quorate.client.flow import run
from quorate.limits import KEY_BYTES_MAX

DAY = 86400


def output(url, directory, command):
    result = invoke(*command.split(), cwd=directory, QUORATE_URL=url, COLUMNS="200")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout) if "--json" in command else " ".join(result.stdout.split())


def check_full_lease(url, directory):
    with quorate.connect(url, timeout=PATIENCE) as client, visit(url) as http:
        full, ordinary = client.lock("db/primary", lease=30, full_lease=True), client.lock("db/report", lease=30)
        assert full.acquire(PATIENCE)
        assert ordinary.acquire(PATIENCE)
        assert full.holders()[0].label == ordinary.holders()[0].label

        assert "(full lease)" in output(url, directory, "lock db/primary")
        assert "full lease" not in output(url, directory, "lock db/report")
        assert output(url, directory, "lock --json db/primary")["holders"][0]["full_lease"] is True

        page = http.get("/coordination?namespace=db/")
        assert re.findall(r"(\w+) lock holds full lease", words(page)) == ["primary"]
        assert "breaks that promise" not in words(http.get(target(page, "Release")))
        assert "breaks that promise" in words(http.get(target(page, "Break lease")))
        assert "Done: Break the full lease on db/primary" in words(confirm(http, http.get(target(page, "Break lease"))))
        assert client.lock("db/primary").acquire(PATIENCE)
        assert ordinary.held


def test_full_lease_is_marked_and_its_release_has_a_warning(url, tmp_path):
    check_full_lease(url, tmp_path)


@pytest.mark.native
def test_page_shows_when_each_key_ends(url):
    with quorate.connect(url, timeout=PATIENCE) as client, client.session(600) as session, visit(url) as http:
        client.put("a/brief", b"", ttl=30 * DAY)
        client.put("a/owned", b"", session=session)
        client.put("a/rewritten", b"", ttl=DAY)
        client.put("a/rewritten", b"")
        for path in ("/coordination", "/coordination?namespace=a/"):
            expected = "brief .* in 30 days ttl 30 days .*owned .* with its session .*rewritten .* never"
            assert re.search(expected, words(http.get(path)))


@pytest.mark.native
def test_commands_show_when_keys_expire(url, tmp_path):
    with quorate.connect(url, timeout=PATIENCE) as client:
        client.put("lasting", b"")
        assert "expires" not in output(url, tmp_path, "range")
        client.put("brief", b"", ttl=DAY)
    assert re.search(r"version expires in brief \d+ 1 8\d{4}s lasting \d+ 1 -$", output(url, tmp_path, "range"))
    brief, lasting = output(url, tmp_path, "range --json --local")["keys"]
    assert 0 < brief["expires_in"] <= brief["ttl"] == DAY
    assert "ttl" not in lasting
    assert output(url, tmp_path, "get brief --json")["ttl"] == DAY


def test_remaining_time_falls_and_an_increment_does_not_renew_it():
    def remaining():
        return run(client._core.expiries([b"hits"], False, PATIENCE))[b"hits"].remaining

    with quorate.local() as client:
        started = time.monotonic()
        client.increment("hits", ttl=DAY, timeout=PATIENCE)
        until(lambda: remaining() < DAY - 0.3)
        client.increment("hits", ttl=DAY, timeout=PATIENCE)
        assert remaining() < DAY - 0.2  # a node may forget 20 ms of a key's age
        assert DAY - remaining() <= time.monotonic() - started + 0.001


@pytest.mark.native
def test_expiries_of_many_keys_skip_those_that_are_gone_or_not_listed(url):
    keys = [b"%04d" % number for number in range(2100)]  # more than one answer covers
    with quorate.connect(url, timeout=PATIENCE) as client:
        longest = b"z" * (KEY_BYTES_MAX - len(client._core.prefix))
        client.put_many(dict.fromkeys(keys, b""))
        client.put(longest, b"", ttl=DAY)
        expiries = run(client._core.expiries([*keys[::2], b"gone", longest, b"\xff"], False, PATIENCE))
    assert expiries.pop(longest).ttl == DAY
    assert expiries == dict.fromkeys(keys[::2])
