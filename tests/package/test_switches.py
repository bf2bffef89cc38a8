"""No option takes text such as "false" for True, and none silently takes a boolean for a number."""

import asyncio
from datetime import timedelta

import pytest

import quorate
import quorate.aio
import quorate.app as q
from quorate import ConfigError, InvalidArgument
from quorate.api import op
from quorate.app.django.options import parse_options
from quorate.ring import Jump, Member, Ring, hash64
from quorate.testing import run_app_sync

OPTIONS = {
    "encrypt": [lambda client, **option: q.App("shop", **option)],
    "process": [
        lambda client, **option: q.App("shop").queue("mail", **option),
        lambda client, **option: q.App("shop").task(**option),
    ],
    "keep_late": [lambda client, **option: q.App("shop").queue("mail", **option)],
    "pipeline": [lambda client, **option: q.App("shop").sharded(**option)],
    "dedicated": [lambda client, **option: q.App("shop").run(**option)],
    "reverse": [lambda client, **option: q.App("shop").runs(None, **option)],
    "idempotent": [lambda client, **option: q.call(**option)],
    "return_exceptions": [lambda client, **option: q.map(str, [], window=1, **option).send(None)],
    "insecure": [lambda client, **option: quorate.Node("a", **option)],
    "shared": [lambda client, **option: quorate.Node("a", **option)],
    "owned": [
        lambda client, **option: op.put("key", "value", **option),
        lambda client, **option: op.increment("key", **option),
        lambda client, **option: op.compare_and_set("key", "value", 0, **option),
    ],
    "reserve": [lambda client, **option: client.transaction().commit(**option)],
    "promote": [lambda client, **option: client.add_member("b", "", **option)],
    "reentrant": [
        lambda client, **option: client.lock("a", **option),
        lambda client, **option: client.multi_lock(["a"], **option),
    ],
    "background_release": [lambda client, **option: client.lock("a", **option)],
    "rejoin": [lambda client, **option: client.group("web").join("a", **option)],
    "include_unavailable": [lambda client, **option: client.services.discover("web", **option)],
    "lifespan": [lambda client, **option: run_app_sync(q.App("shop"), **option).__enter__()],
    "replay": [lambda client, **option: run_app_sync(q.App("shop"), **option).__enter__()],
}


@pytest.fixture(scope="module")
def client():
    with quorate.local() as client:
        yield client


@pytest.mark.parametrize("name", OPTIONS)
def test_text_for_false_is_refused(client, name):
    for use in OPTIONS[name]:
        for text in ("false", "No", "0", "never"):
            with pytest.raises((ConfigError, InvalidArgument), match=f"{name}='{text}': expected True or False"):
                use(client, **{name: text})


@pytest.mark.parametrize("value", [True, False, 1, 0, None, "", "true", "1"])
def test_values_that_do_what_they_say_are_accepted(value):
    app = q.App("shop")
    assert app.task(lambda: None, name="work", queue=app.queue("mail", process=value))._in_process is bool(value)


@pytest.mark.parametrize("amount", [30, 0.5, "30", timedelta(seconds=30)])
def test_amount_for_a_switch_is_refused(client, amount):
    with pytest.raises(InvalidArgument, match=r"full_lease=.* expected True or False.* lease="):
        client.election("e", full_lease=amount)
    with pytest.raises(InvalidArgument, match=r"full_lease=.* ttl="):
        client.session(full_lease=amount)
    with pytest.raises(ConfigError, match=r"process=.* expected True or False"):
        q.App("shop").queue("mail", process=amount)


NUMBERS = {
    "timeout": [
        lambda client, **option: client.get("key", **option),
        lambda client, **option: client.put("key", b"", **option),
        lambda client, **option: q.step(**option),
        lambda client, **option: q.call(**option),
    ],
    "ttl": [
        lambda client, **option: client.session(**option).close(),
        lambda client, **option: q.App("shop").run(**option),
    ],
    "stop_seconds": [lambda client, **option: q.App("shop").run(**option)],
    "frozen_seconds": [lambda client, **option: q.App("shop").run(**option)],
    "weight": [lambda client, **option: Member("a", **option), lambda client, weight: Ring({"a": weight})],
    "slots": [lambda client, **option: q.App("shop").sharded(**option)],
    "max_active": [lambda client, **option: q.App("shop").sharded(**option)],
    "behind": [lambda client, **option: q.App("shop").queue("mail", **option)],
    "pause": [lambda client, **option: q.Retry(**option)],
    "expire": [lambda client, **option: q.App("shop").sharded(**option)],
    "retention": [lambda client, **option: q.call(idempotent=True, **option)],
    "limit": [lambda client, **option: q.Feed(**option)],
    "vnodes": [lambda client, **option: Ring(["a"], **option)],
    "seed": [lambda client, **option: Ring(["a"], **option), lambda client, **option: hash64("a", **option)],
    "n": [lambda client, n: Ring(["a"]).nodes("key", n), lambda client, n: Jump(["a"]).nodes("key", n)],
}


@pytest.mark.parametrize("name", NUMBERS)
def test_boolean_for_a_number_is_refused(client, name):
    for use in NUMBERS[name]:
        with pytest.raises((ConfigError, InvalidArgument), match=f"{name}=True: expected a number"):
            use(client, **{name: True})


@pytest.mark.parametrize("value", [True, False])
@pytest.mark.parametrize("name", ["retention", "failed_retention", "min_retention"])
def test_boolean_retention_is_refused(name, value):
    app = q.App("shop")
    uses = [
        lambda: app.task(lambda: None, name="inherits", queue=app.queue("mail", **{name: value})),
        lambda: app.task(lambda: None, name="own", **{name: value}),
        lambda: parse_options({"queues": {"default": {name: value}}}, []),
    ]
    for use in uses:
        with pytest.raises((ConfigError, InvalidArgument), match=f"{name}={value}: expected a number"):
            use()


@pytest.mark.parametrize("listen", ["None", "localhost", "127.0.0.1:", "127.0.0.1:http", 7500, False])
def test_invalid_listen_says_what_is_expected(listen):
    async def run():
        async with quorate.aio.local() as client, q.App("shop").run(client, listen=listen):
            pass

    with pytest.raises(ConfigError, match=r"a port is a number .* listen='none'|invalid listen=.* expected text"):
        asyncio.run(run())
