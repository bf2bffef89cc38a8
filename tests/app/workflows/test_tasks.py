"""``@app.task``: a function as a workflow of one step."""

import asyncio
import collections
import dataclasses
import json
import threading

import pydantic
import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import ConfigError, InvalidArgument, LimitExceeded, Unreachable, Unsupported
from quorate.testing import replay, run_app

AT_ONCE = q.Retry(attempts=3, pause=0)
TAGS = ["a"]


class Bucket:
    def __init__(self, name):
        self.name = name


class Cat(pydantic.BaseModel):
    lives: int


class Dog(pydantic.BaseModel):
    tricks: list[str]


@dataclasses.dataclass
class Size:
    width: int
    height: int


def resizing():
    app = q.App("images")

    @app.task
    def resize(path: str, width: int = 800, *, bucket: Bucket = q.resource()) -> str:
        """Scale an image."""
        return f"{bucket.name}/{width}/{path}"

    return app, resize


async def status_of(run):
    return (await run.status()).status


async def ids_of(app, task):
    return [status.id async for status in app.runs(task)]


@in_event_loop
async def test_task_starts_executes_and_stays_a_function():
    app, resize = resizing()
    assert resize("e.png", bucket=Bucket("fake")) == "fake/800/e.png"
    assert (resize.__name__, resize.__doc__) == ("resize", "Scale an image.")
    with pytest.raises(AttributeError, match="only a worker provides it, so pass one in a direct call"):
        resize("e.png")
    async with run_app(app, provide=[Bucket("s3")]) as rig:
        run = await resize.start("a.png", width=400)
        assert await run.result() == "s3/400/a.png"
        assert await resize.at(run.id).result() == "s3/400/a.png"
        assert await resize.execute("b.png") == "s3/800/b.png"
        assert await resize.execute("b.png") == "s3/800/b.png"
        status = await run.status()
        assert (status.workflow, status.status, status.steps) == ("resize", "completed", 1)
        assert len(set(await ids_of(app, resize))) == 3
        await replay(resize, await rig.journal(resize.at(run.id)))


@in_event_loop
async def test_start_with_given_scalars_is_compared_without_a_shape():
    app, resize = resizing()
    async with run_app(app, provide={"bucket": Bucket("s3")}) as rig:
        run = await resize.at("c").start("c.png", 400)
        assert "shape" not in json.loads(await rig.journal(run))["record"]
        assert await resize.at("c").execute("c.png", width=400) == "s3/400/c.png"
        for arguments, field in (("d.png", 400), "path"), (("c.png",), "width"):
            with pytest.raises(InvalidArgument, match=rf"another input \(input.{field} differs\)"):
                await resize.at("c").start(*arguments)


@in_event_loop
async def test_handle_has_its_id_at_once_and_the_options_of_start():
    app, resize = resizing()
    async with run_app(app, provide={"bucket": Bucket("s3")}) as rig:
        handle = resize.at(after=60, group="acme", priority=2)
        assert (await handle.start("c.png")).id == handle.id
        await handle.start("c.png", 800)
        with pytest.raises(InvalidArgument, match=r"another input \(input.width differs\)"):
            await handle.start("c.png", 1)
        status = await handle.status()
        assert (status.status, status.group, status.priority) == ("queued", "acme", 2)
        await rig.clock.advance(60)
        assert await handle.result() == "s3/800/c.png"
        assert await ids_of(app, resize) == [handle.id]


@pytest.mark.parametrize(
    ("arguments", "named", "error", "text"),
    [
        ((), {}, InvalidArgument, r"resize.start\(\): the argument 'path' is missing"),
        (("a", "wide"), {}, InvalidArgument, "width: Expected `int`, got `str`"),
        (("a", 1, 2), {}, InvalidArgument, "takes 2 arguments, not 3"),
        (("a",), {"height": 1}, InvalidArgument, "unexpected argument 'height'; the parameters are: path, width"),
        (("a",), {"bucket": None}, InvalidArgument, "'bucket' is a resource, which the worker provides"),
        ((object(),), {}, InvalidArgument, "cannot be encoded"),
        (("a" * 20_000_000,), {}, LimitExceeded, "store the data elsewhere"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@in_event_loop
async def test_wrong_arguments_store_nothing(arguments, named, error, text):
    app, resize = resizing()
    async with run_app(app, provide=[Bucket("s3")]):
        for method in resize.start, resize.execute, resize.at("x").start:
            with pytest.raises(error, match=text):
                await method(*arguments, **named)
        assert await ids_of(app, resize) == []


def test_wrong_declarations_are_refused():
    app, resize = resizing()

    def method(self, path: str) -> None: ...
    def lines():
        yield 1

    for function, text in [
        (method, "takes self"), (lines, "a function that returns"),
        (Bucket, "a function that returns"),
        (resize.function, r"has a component resize already: pass another name= for the task .*test_tasks\..*resize$"),
    ]:  # fmt: skip
        with pytest.raises(ConfigError, match=text):
            app.task(function)
    with pytest.raises(ConfigError, match=r"has no option max_retries=: use one of concurrency, .* retry, "):
        app.task(max_retries=3)
    for name in "mail/send", "shop.tasks.send", "":
        with pytest.raises(ConfigError, match="invalid name"):
            app.task(name=name)(resize.function)
    with pytest.raises(ConfigError, match="invalid retry=3"):
        app.task(retry=3)
    with pytest.raises(InvalidArgument, match="invalid after="):
        resize.at("x", after="soon")


@in_event_loop
async def test_worker_without_the_resource_does_not_start():
    with pytest.raises(ConfigError, match="the task resize: the parameter bucket needs a Bucket"):
        async with run_app(resizing()[0]):
            pass


@in_event_loop
async def test_parameters_of_every_kind_and_name_arrive():
    app = q.App("kinds")

    @app.task(name="start")
    async def run(
        sender: Size, /, id: Cat | Dog, input: int = 1, *, state: bytes, tags: list[str] = TAGS, named=None
    ) -> list[str]:
        return [repr(value) for value in (sender, id, input, state, tags, named)]

    @app.singleton
    class Sender(q.Component[None]):
        @q.call(idempotent=True)
        async def go(self) -> None:
            await self.send(run.at("sent").start, sender=Size(1, 2), id=Cat(lives=9), state=b"", named=[1])

    async with run_app(app) as rig:
        arguments = Size(1, 2), Dog(tricks=["sit"])
        assert await run.execute(*arguments, state=b"x") == await run(*arguments, state=b"x")
        await Sender.at(timeout=PATIENCE).go()
        await rig.settle()
        assert await run.at("sent").result() == await run(Size(1, 2), Cat(lives=9), state=b"", named=[1])


@in_event_loop
async def test_each_attempt_gets_the_same_step_id_and_its_own_copy_of_the_arguments():
    app, seen = q.App("copies"), []

    @app.task(retry=AT_ONCE)
    def consume(items: list[int]) -> None:
        seen.append((items.pop(), q.step_id(), q.attempt(), threading.current_thread() is threading.main_thread()))
        raise OSError("full")

    async with run_app(app):
        with pytest.raises(q.StepFailed, match="consume failed after 3 attempts: OSError: full"):
            await consume.at("c").execute([1, 2, 3])
        await consume.at("c").resume()
        await until(lambda: len(seen) == 6)
    assert seen == [(3, seen[0][1], attempt, False) for attempt in (1, 2, 3) * 2]


@in_event_loop
async def test_limit_is_held_for_each_attempt_and_a_cancel_ends_the_task():
    app, running = q.App("limited"), []

    @app.task(limit=app.limit("one", concurrency=1))
    async def work(name: str) -> None:
        running.append(name)
        if name == "later":
            raise q.RetryAfter(3600)
        await asyncio.Future()

    async with run_app(app):
        await work.start("later")
        await until(lambda: running, ["later"])
        first = await work.start("first")
        await until(lambda: len(running) == 2)
        await work.start("second")
        assert running == ["later", "first"]
        await first.cancel()
        with pytest.raises(q.Canceled):
            await first.result()
        await until(lambda: len(running) == 3)
        async for status in app.runs(work, status="running"):
            await work.at(status.id).cancel()


@in_event_loop
async def test_start_without_a_worker_points_to_the_database():
    app, resize = resizing()
    async with quorate.aio.local() as client:
        async with app.run(client, provide=[Bucket("s3")]):
            pass
        async with app.connect(client):
            for method in resize.at(timeout=0.1).start, resize.at(timeout=0.1).execute:
                with pytest.raises(Unreachable, match=r"while no worker runs, use enqueue\(\), or send it through app"):
                    await method("a.png")


def counting(app):
    calls = collections.Counter()

    @app.task
    async def mail(user: str) -> str:
        calls[user] += 1
        return user.upper()

    return mail, calls


@in_event_loop
async def test_tasks_in_a_run_are_children_that_a_replay_finds_again():
    app = q.App("parents")
    mail, calls = counting(app)

    @app.workflow
    class Invite(q.Workflow[None, list[str]]):
        async def run(self, _: None) -> list[str]:
            self.on_failure(mail.start, "sorry")
            results = await asyncio.gather(mail.execute("a"), mail.execute("a"))
            results += await q.map(mail.execute, ["b", "c"], window=2)
            results.append(await (await mail.at(after=5).start("d")).result())
            assert results == ["A", "A", "B", "C", "D"]
            await self.sleep(3600)
            return results

    async with run_app(app, replay=True) as rig:
        for id in "xy":
            await Invite.at(id).start(None, group="acme")
        await rig.clock.advance(10)
        await Invite.at("y").cancel()
        await rig.clock.advance(3600)
        assert len(await Invite.at("x").result()) == 5
        assert calls == {"a": 4, "b": 2, "c": 2, "d": 2, "sorry": 1}
        assert {status.group async for status in app.runs(mail)} >= {"acme"}


@in_event_loop
async def test_retry_of_a_task_starts_nothing_twice_in_whichever_order():
    app = q.App("retries")
    mail, calls = counting(app)

    @app.task(retry=AT_ONCE)
    def newsletter() -> None:
        for user in ["a", "b", "a"] if q.attempt() == 1 else ["c", "a", "a", "b"]:
            q.wait(mail.start(user))
            q.wait(mail.at(priority=1).start(user * 2))
        if q.attempt() == 1:
            raise OSError("the list has changed")

    async with run_app(app) as rig:
        await newsletter.execute()
        await rig.settle()
        assert calls == {"a": 2, "b": 1, "c": 1, "aa": 2, "bb": 1, "cc": 1}
        await newsletter.execute()
        await rig.settle()
        assert calls["a"] == 4


@in_event_loop
async def test_idempotent_call_starts_once_and_sends_only_with_its_commit():
    app, failures = q.App("calls"), [OSError("first")]
    mail, calls = counting(app)

    @app.sharded
    class User(q.Component[str]):
        @q.call(idempotent=True)
        async def sign_up(self) -> str:
            await self.send(mail.start, f"sent {len(failures)}")
            run = await mail.start("started")
            if failures:
                raise failures.pop()
            return run.id

    async with run_app(app) as rig:
        with pytest.raises(quorate.CallFailed):
            await User.at("anna", idempotency_key="k").sign_up()
        id = await User.at("anna", idempotency_key="k").sign_up()
        await rig.settle()
        assert calls == {"started": 1, "sent 0": 1}
        assert await User.at("ben", idempotency_key="k").sign_up() != id
        assert await User.at("anna").sign_up() != await User.at("anna").sign_up()


@in_event_loop
async def test_arguments_evolve_as_those_of_a_step():
    old, new = q.App("evolving"), q.App("evolving")

    @old.task(name="resize", on_exhausted="stuck", retry=q.Retry(attempts=1))
    def before(path: str, width: int = 800) -> str:
        if path == "waits":
            raise OSError("a bug")
        return path

    @new.task
    def resize(file: str, width: int = 600, sharpen: bool = False) -> str:
        return f"{file} {width} {sharpen}"

    async with quorate.aio.local() as client:
        async with old.run(client), new.connect(client):
            await before.at("w", timeout=PATIENCE).start("waits")
            assert await resize.execute("default") == "default"
            with pytest.raises(Unsupported, match="would drop"):
                await resize.start("lost", sharpen=True)
            await until(lambda: status_of(before.at("w")), "stuck")
        async with new.run(client):  # which retries the stuck run
            assert await resize.at("w").execute("waits", 800) == "waits 800 False"
