"""No option takes text such as "false" for True."""

import pytest

import quorate
import quorate.app as q
from quorate import ConfigError, InvalidArgument
from quorate.api import op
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
