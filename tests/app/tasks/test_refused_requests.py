"""A request that can never succeed uses up an attempt. One that meets a full cluster does not."""

import importlib

import pytest

import quorate
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from app.support.paths import APPS
from node.secret_files import quorate_secret
from quorate import op
from quorate.app.values.exceptions import is_outage_or_refusal
from quorate.errors import AccessDenied, CallFailed, LimitExceeded
from quorate.ring import Ring


@pytest.mark.parametrize("kind", ["in_thread", "in_loop", "in_child", "step", "call"])
@in_event_loop
async def test_value_that_is_too_large_uses_up_the_attempts(kind, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(APPS)
    code, effects = importlib.import_module("refused_app"), tmp_path / "effects"
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
        url = f"quorate://{node.address}?timeout={PATIENCE}"
        async with code.app.run(url, processes=1, ttl=PATIENCE):
            if kind in ("step", "call"):
                run = code.Upload.at("a", timeout=PATIENCE)
                await run.start((kind, url, str(effects)))
            else:
                run = await getattr(code, kind).at(timeout=PATIENCE).start(url, str(effects))
            with pytest.raises(CallFailed, match="LimitExceeded"):
                await run.result(timeout=PATIENCE)
    assert effects.read_text(encoding="utf-8") == "xx"


def put_many(client, **options):
    for number in range(10):
        client.put(f"key {number}", bytes(1 << 19), **options)


def open_sessions(client):
    return [client.session(ttl=60) for _ in range(10)]


@pytest.mark.parametrize(
    ("limits", "make_request", "is_outage"),
    [
        ({}, lambda client: client.put("key", bytes(3 << 20)), False),
        ({}, lambda client: client.session(ttl=100_000), False),
        ({}, lambda client: client.session(ttl=0.01), False),
        ({}, lambda client: Ring(map(str, range(1 << 16))), False),
        ({"key_bytes": 100}, lambda client: client.put(200 * "k", b""), False),
        (
            {"transaction_operations": 8},
            lambda client: client.transaction().then(*(op.put(key, b"") for key in "abcdefghi")).commit(),
            False,
        ),
        ({"session_keys": 2}, lambda client: put_many(client, session=client.session(ttl=60)), False),
        ({"keys": 2}, put_many, True),
        ({"store_bytes": 1 << 20}, put_many, True),
        ({"sessions": 4}, open_sessions, True),
    ],
)
def test_only_a_limit_on_what_all_requests_use_is_an_outage(limits, make_request, is_outage):
    with quorate.local() as client:
        if limits:
            client.set_limits(**limits)
        with pytest.raises(LimitExceeded) as caught:
            make_request(client)
    assert is_outage_or_refusal(caught.value) == is_outage


def test_request_outside_the_grant_of_a_client_is_no_outage(tmp_path):
    quorate_secret("new", tmp_path / "cluster")
    quorate_secret("grant", "shop", "--secret", tmp_path / "cluster", "--write", "shop/", "-o", tmp_path / "shop")
    with (
        quorate.Node("a", listen="127.0.0.1:0", durability="memory", secret=tmp_path / "cluster") as node,
        quorate.connect(f"quorate://{node.address}?timeout={PATIENCE}&secret={tmp_path / 'shop'}") as client,
        pytest.raises(AccessDenied) as caught,
    ):
        client.put("billing/key", b"")
    assert not is_outage_or_refusal(caught.value)
