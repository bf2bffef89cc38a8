"""A value arrives as it was sent, or its sender gets an error before anything is stored."""

import dataclasses
import enum
from collections import Counter, OrderedDict, defaultdict
from collections.abc import AsyncIterator
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import attrs
import msgspec
import pytest
from pydantic import AfterValidator, BaseModel, Field, create_model

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.scenario import play
from quorate import CallFailed, InvalidArgument
from quorate.app.values.codec import Codec
from quorate.app.values.exceptions import Exceptions
from quorate.testing import run_app


def in_component(function):
    """Run a test as a call of a component. It receives ``self.state``."""
    app, failures = q.App("values"), []

    @app.singleton
    class Thing(q.Component[None]):
        @q.call
        async def run(self) -> None:
            try:
                await function(self.state)
            except BaseException as error:
                failures.append(error)

    play(app, lambda: Thing.at(timeout=60).run(), remote=False)
    for failure in failures:
        raise failure


def holder(annotation):
    return dataclasses.make_dataclass("Holder", [("item", annotation)])


class Color(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Created:
    id: int


@dataclasses.dataclass
class Deleted:
    id: int


class Event(BaseModel):
    change: Created | Deleted


class User(BaseModel, extra="allow"):
    is_admin: bool = Field(False, alias="isAdmin")


@attrs.define
class Hidden:
    _pin: int = 0


@dataclasses.dataclass
class Late:
    count: int = dataclasses.field(default=0, init=False)


@dataclasses.dataclass
class Secrets:
    annotated: Annotated[str, Field(exclude=True)] = ""
    assigned: str = Field("", exclude=True)
    marked: str = dataclasses.field(default="", metadata={"exclude": True})


class Vault(BaseModel):
    secrets: list[Secrets]


def late():
    value = Late()
    value.count = 5
    return create_model("Outer", late=Late)(late=value)


REFUSED = [
    (holder(date)(datetime(2026, 1, 2, 3)), "Holder could not read this value back"),
    (holder(int)(100 * 1.19), "Expected `int`, got `float`"),
    ({"a": [holder(int)(None)]}, "Holder could not read"),
    (holder(list[Created | None])([None, Created("1")]), r"got `str` - at `\$.item\[1\].id`"),
    (holder(UUID | str)("a"), "more than one str-like type"),
    (holder(defaultdict[str, int])(defaultdict(lambda: 5)), "would lose its default_factory"),
    (holder(Any)(Event(change=Deleted(1))), "Deleted would be read back as Created"),
    (Event(change=Deleted(1)), "Deleted would be read back as Created"),
    (User.model_validate({"is_admin": True}), "the extra 'is_admin' of User would replace the field"),
    (create_model("Paint", color=Color | str)(color=Color.RED), "Color would be read back as str"),
    (Hidden(7), "the field _pin of Hidden would be lost"),
    (late(), "the field count of Late would be lost"),
]


def test_state_that_would_not_come_back_is_refused_and_the_key_stays_usable():
    async def scenario(state):
        await state.put(1)
        for value, message in REFUSED:
            with pytest.raises(InvalidArgument, match=message):
                await state.put(value)
            with pytest.raises(InvalidArgument, match=message):
                await state.map("items", type(value)).put("a", value)
        with pytest.raises(InvalidArgument, match="does not fit the map 'totals' of Thing, which holds int"):
            await state.map("totals", int).put("a", 100 * 1.19)
        assert await state.get(int, default=0) == 1
        assert await state.map("items", Any).get("a") is await state.map("totals", Any).get("a") is None

    in_component(scenario)


def test_containers_and_excluded_fields_come_back():
    recent = OrderedDict(a=Created(1), b=Created(2))
    recent.move_to_end("a")
    nested = defaultdict(lambda: defaultdict(list), {UUID(int=1): defaultdict(list, a=[date(2026, 1, 2)])})
    cases = [
        (Counter[Color], Counter([Color.RED])),
        (OrderedDict[str, Created], recent),
        (Vault, Vault(secrets=[Secrets("a", "b", "c")])),
        (defaultdict[UUID, defaultdict[str, list[date]]], nested),
    ]

    async def scenario(state):
        for annotation, item in cases:
            cls = holder(annotation)
            for kind, value in (annotation, item), (cls, cls(item)), (list[cls], [cls(item)]):
                await state.get(Any, default=None)
                await state.put(value)
                assert await state.get(kind, default=None) == value
        assert (await state.get(list[cls], default=None))[0].item[UUID(int=2)]["new"] == []

    in_component(scenario)


@dataclasses.dataclass
class Cart:
    prices: list[int]
    total: int = dataclasses.field(default=0, init=False)
    count: int = dataclasses.field(init=False)

    def __post_init__(self):
        self.total = sum(self.prices)
        self.recount()

    def recount(self):
        self.count = len(self.prices)


class Entry(BaseModel):
    rank: int
    item: int | list[int]


class Ranking(BaseModel):
    entries: Annotated[list[Entry], AfterValidator(lambda entries: sorted(entries, key=lambda entry: entry.rank))]


def test_value_that_its_own_class_computes_or_sorts_again_is_accepted():
    cart, ranking = Cart([3]), Ranking(entries=[Entry(rank=2, item=1)])
    cart.prices.clear()
    ranking.entries.append(Entry(rank=1, item=[2]))

    async def scenario(state):
        for value, expected in (cart, Cart([])), (ranking, Ranking(entries=ranking.entries)):
            await state.map("items", type(value)).put("a", value)
            assert await state.map("items", type(value)).get("a") == expected

    in_component(scenario)


def test_value_that_does_not_fit_the_type_as_which_it_was_read_is_refused():
    async def scenario(state):
        await state.put(await state.get(int, default=100))
        with pytest.raises(InvalidArgument, match="it was read as int, and a float cannot be read that way"):
            await state.put(100 * 1.19)
        assert await state.get(int | float, default=0) == 100
        await state.put(100 * 1.19)
        with pytest.raises(InvalidArgument, match=r"got `float`; put\(\) has stored a value of another type"):
            await state.get(int, default=0)
        assert await state.get(float, default=0) == 100 * 1.19

    in_component(scenario)


class Payment(BaseModel):
    cents: int
    id: UUID = Field(default_factory=uuid4)
    tags: list[str] = Field(default_factory=list)


app, heard = q.App("values"), []


@app.singleton
class Log(q.Component[None]):
    @q.call(idempotent=True)
    async def add(self, event: Event) -> None:
        await self.state.put(1)

    @q.call(idempotent=True)
    async def forward(self) -> None:
        await self.send(Log.at().add, Event(change=Deleted(1)))

    @q.call(idempotent=True)
    async def undo(self) -> Event:
        await self.state.put(1)
        return Event(change=Deleted(1))

    @q.read
    async def last(self) -> Event:
        return Event(change=Deleted(1))

    @q.stream
    async def follow(self) -> AsyncIterator[Event]:
        yield Event(change=Deleted(1))

    @q.read
    async def count(self) -> int:
        return await self.state.get(int, default=0)

    @q.call(idempotent=True)
    async def pay(self, payments: list[Payment]) -> UUID:
        return payments[0].id


@app.on("events")
async def hear(event: Created) -> None:
    heard.append(event)


@in_event_loop
async def test_arguments_messages_results_and_broadcasts_are_refused_if_they_would_change(caplog):
    async with run_app(app) as rig:
        assert "Log.add(), the parameter 'event': Created | Deleted is ambiguous" in caplog.text
        log, message = Log.at(), "Deleted would be read back as Created"
        with pytest.raises(InvalidArgument, match=message):
            await log.add(Event(change=Deleted(1)))
        for call in log.forward, log.undo, log.last, lambda: anext(log.follow()):
            with pytest.raises(CallFailed, match=message):
                await call()
        with pytest.raises(ValueError, match=message):
            await app.broadcast("elsewhere", Event(change=Deleted(1)))
        assert await log.count() == 0
        await log.add(Event(change=Created(1)))
        await app.broadcast("events", {"id": 1, "by": "anna"})
        await rig.settle()
        assert heard == [Created(1)]
        assert "drops event.by" in caplog.text


@pytest.mark.parametrize(
    ("union", "is_ambiguous"),
    [(Color | str, True), (UUID | str, True), (float | Decimal, True), (list[int] | set[int], True),
     (Color | int, False), (int | str | None, False), (Created | Payment, False)],
)  # fmt: skip
def test_ambiguous_type_is_reported_at_the_start(union, is_ambiguous, caplog):
    app = q.App("unions")

    @app.singleton
    class Thing(q.Component[None]):
        @q.read
        async def show(self) -> list[create_model("Outer", item=union)]:
            return []

    play(app, lambda: Thing.at(timeout=60).show(), remote=False)
    assert ("is ambiguous" in caplog.text) is is_ambiguous


@in_event_loop
async def test_request_with_generated_fields_can_be_repeated():
    async with run_app(app):
        log, body = Log.at(idempotency_key="first"), '{"cents": 5}'
        first = Payment.model_validate_json(body)
        assert await log.pay([first]) == await log.pay([Payment.model_validate_json(body)]) == first.id
        assert await log.pay([Payment(**first.model_dump())]) == first.id
        changed = Payment(cents=5)
        changed.tags.append("in place")
        for other in Payment(cents=6), Payment(cents=5, id=uuid4()), changed:
            with pytest.raises(InvalidArgument, match="other arguments"):
                await log.pay([other])


def test_digests_of_quorate_0_2_still_match():
    payment = Payment.model_construct({"cents"}, cents=5, id=UUID(int=1), tags=[])
    assert Codec().digest((payment, Vault(secrets=[Secrets("a", "b", "c")]))).hex() == "58a67dd59b888c7d"


class Code(enum.IntEnum):
    BUSY = 1


class Private(Exception):
    def __init__(self, code: Code, seen: list[Code]) -> None:
        super().__init__(1, code)
        self._code, self.__history, self.code = code, seen, code.value

    def __str__(self):
        return f"{self._code.name} after {self.__history[0].name}"


class Unannotated(Exception):
    def __init__(self, *values):
        self.code, self.amount, self.pair, self.day = values


class Opaque(Exception):
    def __str__(self):
        return str(self.args[0].id)


def travel(error):
    exceptions = Exceptions(Codec())
    exceptions.declare(type(error))
    return exceptions.restore(exceptions.capture(error, "here"))


@pytest.mark.parametrize(
    "error", [Private(Code.BUSY, [Code.BUSY]), Unannotated(Color.RED, Decimal("1.10"), (1, 2), date(2026, 1, 2))]
)
def test_declared_error_keeps_the_types_of_its_attributes(error):
    copy = travel(error)
    assert (str(copy), repr(copy.args), repr(vars(copy))) == (str(error), repr(error.args), repr(vars(error)))


def test_declared_error_whose_text_needs_a_lost_class_keeps_its_own_class_and_its_text():
    copy = travel(Opaque(Created(1)))
    assert isinstance(copy, Opaque)
    assert (str(copy), repr(copy)) == ("1", "Opaque({'id': 1})")


def test_attribute_that_arrives_as_plain_data_is_logged(caplog):
    assert travel(Unannotated([Color.RED], 1, 2, 3)).code == ["red"]
    assert "the attribute code of Unannotated arrives as plain data: annotate it" in caplog.text


def test_annotation_that_exists_only_for_type_checkers_is_named_and_spares_the_others(caplog):
    class Late(Exception):
        def __init__(self, event: OnlyForCheckers, colors: list[Color]) -> None:  # noqa: F821
            self.event, self.colors = event, colors

    assert vars(travel(Late(Created(1), [Color.RED]))) == {"event": {"id": 1}, "colors": [Color.RED]}
    [warning] = [text for text in caplog.messages if "plain data" in text]
    assert "'OnlyForCheckers' is not defined" in warning
    assert "TYPE_CHECKING" in warning


def test_decimal_inside_a_json_setting_keeps_its_digits():
    settings = msgspec.defstruct("Settings", [("prices", dict[str, Decimal]), ("rest", list)])
    with quorate.local() as client:
        client.put_many({"s/prices": b'{"a": 1234567890123456789.01}', "s/rest": b"[[0.1]]"})
        with client.mapping("s/", type=settings) as mapping:
            assert mapping.value == settings({"a": Decimal("1234567890123456789.01")}, [[0.1]])
