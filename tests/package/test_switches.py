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
from quorate.app.model.methods import RETENTION_SECONDS
from quorate.app.workflows.definition import parse_retentions
from quorate.app.workflows.replay.program import programs_of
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
        for text in ("false", "No", "0"):
            with pytest.raises((ConfigError, InvalidArgument), match=f"{name}='{text}': expected True or False"):
                use(client, **{name: text})


@pytest.mark.parametrize("value", [True, False, 1, 0, None, "", "true", "1"])
def test_values_that_do_what_they_say_are_accepted(value):
    app = q.App("shop")
    assert app.task(lambda: None, name="work", queue=app.queue("mail", process=value))._in_process is bool(value)


@pytest.mark.parametrize("amount", [30, 0.5, "30", timedelta(seconds=30)])
def test_amount_for_a_switch_gets_a_warning_and_counts_as_true(client, amount):
    with pytest.warns(RuntimeWarning, match="full_lease=.* counts as True.* lease=") as caught:
        assert client.election("e", full_lease=amount)._options.full_lease
    assert caught[0].filename == __file__
    with pytest.warns(RuntimeWarning, match="full_lease=.* ttl="):
        client.session(full_lease=amount).close()
    with pytest.warns(RuntimeWarning, match="process=.* counts as True"):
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
    "slots": [
        lambda client, **option: q.App("shop").sharded(**option),
        lambda client, **option: q.App("shop").task(lambda: None, name="work", **option),
    ],
    "max_active": [lambda client, **option: q.App("shop").sharded(**option)],
    "behind": [lambda client, **option: q.App("shop").queue("mail", **option)],
    "pause": [lambda client, **option: q.Retry(**option)],
    "limit": [lambda client, **option: q.Feed(**option)],
    "vnodes": [lambda client, **option: Ring(["a"], **option)],
    "seed": [lambda client, **option: Ring(["a"], **option), lambda client, **option: hash64("a", **option)],
    "n": [lambda client, n: Ring(["a"]).nodes("key", n), lambda client, n: Jump(["a"]).nodes("key", n)],
}


@pytest.mark.parametrize("name", NUMBERS)
def test_boolean_for_a_number_gets_a_warning_at_its_line(client, name):
    for use in NUMBERS[name]:
        with pytest.warns(RuntimeWarning, match=f"{name}=True counts as 1") as caught:
            use(client, **{name: True})
        assert caught[0].filename == __file__


def test_boolean_keeps_its_value():
    with pytest.warns(RuntimeWarning):
        assert q.App("shop").queue("mail", behind=True).behind == 1


@pytest.mark.parametrize("name", ["retention", "failed_retention"])
def test_false_retention_is_zero(name):
    app = q.App("shop")
    with pytest.warns(RuntimeWarning, match=f"{name}=False counts as 0") as caught:  # noqa: PT031
        app.task(lambda: None, name="inherits", queue=app.queue("mail", **{name: False}))
        app.task(lambda: None, name="overrides", queue=app.queue("video", **{name: 1e8}), **{name: False})
        of_workflow = parse_retentions(**{"retention": 1, "failed_retention": 1, "min_retention": None, name: False})
        of_django = parse_options({name: 1e8, "queues": {"default": {name: False}}}, []).queues["default"]
    assert [getattr(options, name) for options in (*programs_of(app.definitions), of_workflow, of_django)] == [0] * 4
    assert len(caught) == 4


@pytest.mark.parametrize(
    ("name", "value"),
    [("retention", True), ("failed_retention", True), ("min_retention", True), ("min_retention", False)],
)
def test_boolean_retention_gets_the_default(name, value):
    def declare(of_queue, of_task):
        app = q.App("shop")
        app.task(lambda: None, name="work", queue=app.queue("mail", **of_queue), **of_task)
        return getattr(programs_of(app.definitions)[0], name)

    with pytest.warns(RuntimeWarning, match=f"{name}={value} is ignored") as caught:  # noqa: PT031
        assert declare({name: value}, {}) == declare({}, {name: value}) == declare({}, {})
        assert declare({name: 1e8}, {name: value}) == 1e8
        defaults = {"retention": 7 * 86400, "failed_retention": None, "min_retention": None}
        assert parse_retentions(**defaults | {name: value}) == parse_retentions(**defaults)
        of_django = parse_options({name: 1e8, "queues": {"default": {name: value}}}, [])
        assert getattr(of_django.queues["default"], name) == 1e8
    assert len(caught) == 5


@pytest.mark.parametrize("value", [True, False])
def test_boolean_erases_no_keys_and_true_no_results(value):
    app = q.App("shop")
    with pytest.warns(RuntimeWarning, match=f"(expire|retention)={value} (is ignored|counts as 0)"):

        @app.sharded(expire=value)
        class Cart(q.Component[str]):
            @q.call(idempotent=True, retention=value)
            async def add(self) -> None: ...

    assert app.definitions["Cart"].expire is None
    assert app.definitions["Cart"].methods["add"].retention == (RETENTION_SECONDS if value else 0)


@pytest.mark.parametrize("listen", ["None", "localhost", "127.0.0.1:", "127.0.0.1:http", 7500, False])
def test_invalid_listen_says_what_is_expected(listen):
    async def run():
        async with quorate.aio.local() as client, q.App("shop").run(client, listen=listen):
            pass

    with pytest.raises(ConfigError, match=r"a port is a number .* listen='none'|invalid listen=.* expected text"):
        asyncio.run(run())
