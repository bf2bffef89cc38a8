"""An app that carries one hidden word through all that can happen to a task, a run, a call and a message.

Its own variables never show the word: a hidden field has ``repr=False``, and each parameter has a type.
"""

import asyncio
import dataclasses
import os
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Annotated, Literal

import sentry_sdk
from pydantic import BaseModel, Field, Secret, SecretBytes, SecretStr

import quorate.app as q
from app.support.hidden_values import NUMBER, VISIBLE, WORD


class Person(BaseModel):
    name: str


class Admin(Person):
    code: str = Field(repr=False)


@dataclasses.dataclass
class Card:
    number: Annotated[str, Field(exclude=True)] = dataclasses.field(repr=False)


class Login(BaseModel):
    owner: Person
    password: SecretStr
    keys: dict[str, list[SecretBytes]]
    pin: Secret[int]
    card: Card
    note: str = Field(exclude=True, repr=False)


TOKEN = SecretStr(WORD)
LOGIN = Login(
    owner=Person(name=VISIBLE), password=TOKEN, keys={"a": [WORD.encode()]}, pin=NUMBER, card=Card(WORD), note=WORD
)
ADMIN = Admin(name=VISIBLE, code=WORD)
TWICE = q.Retry(attempts=2, pause=0)

app = q.App("vault")
database = app.database("db")
schedules = app.schedules()


@app.error
class Locked(Exception):
    def __init__(self, login: Login, token: SecretStr):
        self.login, self.token = login, token


def act(how, login):
    if how == "succeed":
        sentry_sdk.capture_message("the stack of this event has the worker's frames")
        return login
    if how == "misfit":
        return TOKEN
    if how == "exit":
        os._exit(3)
    if how == "declared":
        raise Locked(login, TOKEN)
    raise q.GiveUp("no") if how == "give-up" else ConnectionError(login, TOKEN)


@app.task(retry=TWICE)
async def on_loop(how: str, login: Login) -> Login:
    return act(how, login)


@app.task(retry=TWICE)
def in_thread(how: str, login: Login, *tokens: SecretStr, **logins: Login) -> Login:
    return act(how, login)


@app.task(retry=TWICE, process=True)
def in_child(how: str, login: Login) -> Login:
    return act(how, login)


@app.task(retry=TWICE, transaction=database)
def in_transaction(connection, how: str, login: Login) -> dict:
    return act(how, login)


@app.task(retry=TWICE, timeout=0.01)
async def late(token: SecretStr) -> None:
    await asyncio.Event().wait()


@app.workflow(slots=1)
class Trip(q.Workflow[Login, Login]):
    arrived = q.Signal(Login)
    progress = q.Output(Login)
    go = q.Signal()

    async def run(self, login: Login) -> Login:
        await self.progress.emit(await self.arrived.wait())
        await Safe.at("a").keep(login)
        if self.id == "bug":
            raise LookupError(login)
        return await self.perform(self.id, login)

    @q.step(retry=TWICE, on_exhausted="stuck")
    async def perform(self, how: str, login: Login) -> Login:
        return act(how, login)


@app.sharded(slots=1)
class Safe(q.Component[str]):
    everything = q.Index(Login, lambda _: 1)

    @q.call(idempotent=True)
    async def keep(self, login: Login) -> Person:
        await self.state.put(login)
        await self.state.map("items", Login).put("a", login)
        return ADMIN

    @q.call(idempotent=True, retry=TWICE)
    def perform(self, how: str, login: Login) -> Login:
        return act(how, login)

    @q.call
    async def forward(self) -> None:
        await self.send(Safe.at("b").perform, "fail", LOGIN)

    @q.stream
    async def watch(self, login: Login) -> AsyncIterator[Login]:
        yield login
        act("declared", login)


def create_version(*, is_new):
    """Return a version of another app. The new one has lost a task, and its types refuse the stored secrets."""
    app, token_type = q.App("changing"), Literal["red"] if is_new else SecretStr

    @app.task
    async def retyped(token: token_type) -> token_type:
        return token

    async def removed(token: SecretStr) -> None: ...

    @app.workflow(slots=1)
    class Wait(q.Workflow[None, None]):
        arrived = q.Signal(token_type)
        progress = q.Output(token_type)
        go = q.Signal()

        async def run(self, input: None) -> None:
            await self.progress.emit(await self.fetch() if self.id == "step" else await self.arrived.wait())
            await self.go.wait()

        @q.step
        async def fetch(self) -> token_type:
            return TOKEN

    @app.sharded(slots=1)
    class Box(q.Component[str]):
        everything = q.Index(token_type, lambda _: 1)

        @q.call
        async def put(self, token: token_type) -> None:
            await self.state.put(token)
            await self.state.map("items", token_type).put("a", token)

        @q.read
        async def get(self, is_item: bool) -> token_type:
            return await (self.state.map("items", token_type).get("a") if is_item else self.state.get(token_type))

    return SimpleNamespace(app=app, retyped=retyped, Wait=Wait, Box=Box, removed=None if is_new else app.task(removed))
