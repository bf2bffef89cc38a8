"""Lifespans, and how resources reach components, jobs and subscriptions."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.scenario import play
from quorate import CallFailed, ConfigError
from quorate.app.model.resources import Resources
from quorate.testing import run_app

if TYPE_CHECKING:
    from sqlite3 import Connection


class Pool:
    def fetch(self): ...


class Fetcher(Protocol):
    def fetch(self): ...


FIRST, SECOND = Pool(), Pool()


def select(provided, **annotations):
    resources = Resources()
    resources.add(provided)
    namespace = {"__annotations__": annotations, "__module__": __name__}
    return resources.for_component(type("Cart", (q.Component,), namespace))


@pytest.mark.parametrize("annotation", [Pool, "Pool", "Pool[int]", Pool | None, Fetcher])
def test_resource_is_found_by_type(annotation):
    assert select(["other", FIRST], pool=annotation, name=str) == {"pool": FIRST}


@pytest.mark.parametrize("annotation", [Pool, Fetcher, str, "Connection"])
def test_fake_is_accepted_by_name(annotation):
    assert select({"pool": 1}, pool=annotation) == {"pool": 1}


def test_fake_is_accepted_by_class():
    assert select({Pool: 1}, pool=Pool) == {"pool": 1}


def test_two_attributes_share_a_resource_only_if_there_is_no_other():
    named, both = {"primary": FIRST, "replica": SECOND}, {"primary": Pool, "replica": Pool}
    assert select(named, **both) == named
    with pytest.raises(ConfigError, match=r"Cart.replica needs a Pool.*there are: primary"):
        select({"primary": FIRST}, **both)
    assert select([FIRST], **both) == dict.fromkeys(both, FIRST)
    with pytest.raises(ConfigError, match=r"Cart\.primary and replica both need a Pool.*provide them by name"):
        select([FIRST, SECOND], **both)


def test_attribute_that_the_component_assigns_is_not_required():
    class Cart(q.Component[str]):
        lock: asyncio.Lock

        async def on_activate(self):
            self.lock = asyncio.Lock()

    assert Resources().for_component(Cart) == {}


def app_with_lifespan():
    app, events = q.App("resources"), []

    @app.lifespan
    async def resources():
        events.append("opened")
        yield {"log": events}
        events.append("closed")

    @app.singleton
    class Keeper(q.Component[None]):
        log: list

        async def on_activate(self):
            self.log.append("activated")

        async def on_deactivate(self, reason, deadline):
            self.log.append(f"deactivated in {app.running.name}")

    return app, events


@in_event_loop
async def test_lifespan_surrounds_hooks_jobs_and_subscriptions():
    app, events = app_with_lifespan()

    @app.on("news")
    async def hear(text: str, log: Connection) -> None:
        log.append(text)

    @app.every(60)
    def clean(log: list) -> None:
        log.append("job")

    async with run_app(app) as rig:
        await app.broadcast("news", "heard")
        await rig.clock.advance(60)
    assert events == ["opened", "activated", "heard", "job", "deactivated in test", "closed"]


@pytest.mark.parametrize(("lifespan", "expected"), [(None, []), (True, ["opened", "closed"])])
@in_event_loop
async def test_fakes_replace_the_lifespan(lifespan, expected):
    (app, events), fake = app_with_lifespan(), []
    async with run_app(app, provide={"log": fake}, lifespan=lifespan):
        assert fake == ["activated"]
    assert events == expected


@pytest.mark.parametrize("provided", [{"pool": FIRST}, {Pool: FIRST}, [FIRST]])
@pytest.mark.parametrize("yielded", [{"pool": SECOND}, {Pool: SECOND}, [SECOND]])
@in_event_loop
async def test_provided_resource_takes_precedence_over_a_lifespan(provided, yielded):
    app, used = q.App("precedence"), []

    @app.lifespan
    def resources():
        yield yielded

    @app.on("news")
    async def hear(text: str, pool: Pool) -> None:
        used.append(pool)

    async with run_app(app, provide=provided, lifespan=True) as rig:
        await app.broadcast("news", "")
        await rig.settle()
    assert used == [FIRST]


def test_failing_lifespan_closes_the_others_and_the_next_start_works():
    (app, events), errors = app_with_lifespan(), [OSError("no database")]

    @app.lifespan
    def database():
        if errors:
            raise errors.pop()
        yield

    with pytest.raises(CallFailed, match=r"lifespan database\(\) failed, so .* not start: OSError: no database"):
        play(app, pytest.fail)
    assert events == ["opened", "closed"]
    play(app, lambda: asyncio.sleep(0))
    assert events.count("opened") == 2, "a process that only calls runs no lifespan"


def test_mistakes_are_explained():
    app = q.App("mistakes")
    with pytest.raises(ConfigError, match="does not yield"):
        app.lifespan(asyncio.sleep)
    with pytest.raises(ConfigError, match="invalid resources of type Pool from provide=: expected a dict"):
        app.run(provide=FIRST)

    @app.on("news")
    async def hear(text: str, pool: Pool) -> None: ...

    with pytest.raises(ConfigError, match=r"hear\(\): the parameter pool needs a Pool"):
        play(app, pytest.fail)
