"""A converter that encrypts returns other bytes each time, so repeated arguments are compared after decoding."""

import dataclasses
from typing import Annotated

import pytest
from cryptography.fernet import Fernet
from pydantic import BaseModel, PlainSerializer, PlainValidator

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import InvalidArgument
from quorate.app.values.shapes import VARYING_BYTES_MAX, Shapes
from quorate.app.workflows.operations.control import export_journal
from quorate.testing import replay, run_app
from quorate.values.annotations import Field

fernet = Fernet(Fernet.generate_key())


class Card:
    """It has no ``__eq__``."""

    def __init__(self, number):
        self.number = number


def encrypt(card):
    return fernet.encrypt(card.number.encode())


def decrypt(data):
    return data if isinstance(data, Card) else Card(fernet.decrypt(data).decode())


@dataclasses.dataclass
class Order:
    card: Card
    note: str


class Form(BaseModel):
    card: Annotated[Card, PlainValidator(decrypt), PlainSerializer(encrypt)]
    note: str


class Token:
    """Only a model's serializer can encode it."""

    def __init__(self, number):
        self.number = number


def decrypt_token(data):
    return data if isinstance(data, Token) else Token(decrypt(data).number)


class Login(BaseModel):
    token: Annotated[Token, PlainValidator(decrypt_token), PlainSerializer(encrypt)]
    note: str


SHAPES = {
    "serializer": (Login, lambda number, note: Login(token=Token(number), note=note)),
    "alone": (tuple[Card, str], lambda number, note: (Card(number), note)),
    "dataclass": (Order, lambda number, note: Order(Card(number), note)),
    "model": (Form, lambda number, note: Form(card=Card(number), note=note)),
    "set and key": (tuple[set[Card], dict[Card, str]], lambda number, note: ({Card(number)}, {Card("1"): note})),
}


def create(annotation, make, note):
    app, numbers = q.App("cards"), ["4111"]
    app.codec(Card, encode=encrypt, decode=decrypt)

    @app.sharded(slots=1)
    class Bank(q.Component[str]):
        @q.call(idempotent=True)
        async def charge(self, order: annotation) -> int:
            await self.state.put(count := await self.state.get(int, default=0) + 1)
            return count

    @app.workflow(slots=1)
    class Child(q.Workflow[annotation, None]):
        async def run(self, order: annotation) -> None:
            pass

    @app.workflow(slots=1)
    class Pay(q.Workflow[annotation, int]):
        paid = q.Signal(annotation)

        async def run(self, order: annotation) -> int:
            await self.check(make(numbers[0], note))
            await Child.at("child").execute(order)
            await self.paid.wait()
            return await Bank.at("a").charge(order)

        @q.step
        async def check(self, order: annotation) -> None:
            pass

    return app, Bank, Pay, numbers


@pytest.mark.parametrize("note", ["short", "long" * 700], ids=["stored", "too long to be stored"])
@pytest.mark.parametrize(("annotation", "make"), SHAPES.values(), ids=SHAPES)
@in_event_loop
async def test_equal_values_match_and_others_do_not(annotation, make, note):
    app, bank, pay, numbers = create(annotation, make, note)
    others = make("4222", note), make("4111", "other")
    async with run_app(app):
        run = pay.at("a", timeout=60)
        for send in (
            bank.at("b", timeout=60, idempotency_key="k").charge, run.start,
            lambda value: run.signal(pay.paid, value, idempotency_key="k"),
        ):  # fmt: skip
            assert await send(make("4111", note)) == await send(make("4111", note))
            for other in others:
                with pytest.raises(InvalidArgument, match="other"):
                    await send(other)
        assert await run.result(timeout=60) == 1
        journal = await export_journal(run)
    await replay(pay, journal)
    numbers[0] = "4222"
    with pytest.raises(Exception, match="different arguments"):
        await replay(pay, journal)


@in_event_loop
async def test_resumed_run_repeats_no_step_that_has_completed():
    app, charged, declined = q.App("cards"), [], {"2"}
    app.codec(Card, encode=encrypt, decode=decrypt)

    @app.workflow(slots=1)
    class Batch(q.Workflow[None, list[str]]):
        async def run(self) -> list[str]:
            first = await self.charge(Card("1"))
            try:
                return [first, await self.charge(Card("2")), await self.charge(Card("3"))]
            except q.StepFailed as error:
                failure = error
            await self.charge(Card("3"))  # after the resume, this outcome belongs to another place
            raise failure

        @q.step(retry=q.Retry(attempts=1))
        async def charge(self, card: Card) -> str:
            if card.number in declined:
                raise OSError("declined")
            charged.append(card.number)
            return card.number

    async with run_app(app):
        with pytest.raises(q.StepFailed):
            await (run := Batch.at("a", timeout=60)).execute(None, timeout=60)
        declined.clear()
        await run.resume()
        assert await run.result(timeout=60) == ["1", "2", "3"]
    assert charged == ["1", "3", "2"]


def test_shape_keeps_a_bounded_number_of_encrypted_bytes_and_no_digest_of_their_text():
    codec = create(Card, None, "")[0].extensions.codec
    shapes = Shapes(codec, [Field("cards", 0, list[Card])])
    one, other = (shapes.of(([Card(number)] * 500,)) for number in ("4111", "4222"))
    assert len(one) < VARYING_BYTES_MAX + 200
    assert one[:20] == other[:20]
