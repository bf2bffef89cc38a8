"""An app whose steps and tasks fail in every place in which a worker runs them."""

import os

import pydantic
import sentry_sdk

import quorate.app as q

app = q.App("failing")
PLACES = ["async_step", "plain_step", "async_task", "plain_task", "child"]
OPTIONS = {"retry": q.Retry(attempts=2, pause=0, on=[OSError, KeyError])}


@app.error
class Declined(Exception):
    pass


class Login(pydantic.BaseModel):
    user: str
    password: str = pydantic.Field(exclude=True)


def fail(how):
    sentry_sdk.set_user({"id": f"user {q.attempt()}"})
    sentry_sdk.set_tag(f"attempt{q.attempt()}", how)
    if how == "exit":
        os._exit(3)
    if how == "secret":
        raise ConnectionError from LookupError(Login(user="anna", password="fish"[::-1]))
    classes = {"covered": ConnectionError, "other": ValueError, "give up": q.GiveUp, "declared": Declined}
    raise classes[how](f"attempt {q.attempt()}")


@app.task(**OPTIONS)
async def async_task(how: str) -> None:
    fail(how)


@app.task(**OPTIONS)
def plain_task(how: str) -> None:
    fail(how)


@app.task(process=True, **OPTIONS)
def child(how: str) -> None:
    fail(how)


@app.workflow(slots=1)
class Steps(q.Workflow[tuple[str, str], None]):
    async def run(self, input: tuple[str, str]) -> None:
        await getattr(self, input[0])(input[1])

    @q.step(**OPTIONS)
    async def async_step(self, how: str) -> None:
        fail(how)

    @q.step(**OPTIONS)
    def plain_step(self, how: str) -> None:
        fail(how)

    @q.step(on_exhausted="stuck", **OPTIONS)
    async def insist(self, how: str) -> None:
        fail(how)

    async def bug(self, how: str) -> None:
        raise LookupError(how)


async def start(place, how, id):
    """Start a run that calls :func:`fail` in one of the ``PLACES``, or calls another method of :class:`Steps`."""
    if hasattr(Steps, place):
        await (run := Steps.at(id, timeout=60)).start((place, how))
        return run
    return await globals()[place].at(id, timeout=60).start(how)
