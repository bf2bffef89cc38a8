"""Another version of the program reads what was stored: nothing is dropped, swapped or silently reset."""

import dataclasses
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import BaseModel, Field, create_model, model_validator

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.support.scenario import play
from quorate import InvalidArgument, Unsupported
from quorate.app.model.methods import Method
from quorate.app.values.checks import Checks
from quorate.app.values.codec import Codec
from quorate.app.values.shapes import Shapes
from quorate.app.workflows.operations.control import to_plain_data
from quorate.values.annotations import Field as Parameter

codec = Codec()


def define(kind, name, **fields):
    """Return a class. Each field is a pair of its type and its default."""
    if kind == "model":
        return create_model(name, **fields)
    specs = [(key, *field) for key, field in fields.items()]
    if kind == "dataclass":
        return dataclasses.make_dataclass(name, specs)
    return msgspec.defstruct(name, specs, array_like=kind == "array")


def rewrite(stored, old_type, change):
    """Return the bytes that a version with ``old_type`` stores after it has changed a value in place."""
    _, decode, unknown = codec.decoder_for(old_type)
    change(value := decode(data := codec.encode(stored)))
    return unknown.keep(data, Checks(codec).encode_state(value, old_type, strictness="whole")[0], decode)


@pytest.mark.parametrize("kind", ["dataclass", "struct", "array", "model"])
def test_older_class_keeps_newer_fields_at_any_depth(kind):
    def classes(**further):
        line = define(kind, "Line", count=(int, 0), **further)
        fields = {"best": (line | None, None), "by_name": (dict[str, line], None), "lines": (list[line], None)}
        return line, define(kind, "Lot", **fields, **further)

    (old_line, old_lot), (line, lot) = classes(), classes(reserve=(int, 0))
    first, second = line(count=1, reserve=1), line(count=2, reserve=2)
    stored = lot(best=first, by_name={"a": first, "b": second}, lines=[first, second], reserve=5000)

    def change(value):
        value.best.count = 2
        value.by_name = {"c": old_line(count=3), "b": old_line(count=4)}
        value.lines = [old_line(count=0), *value.lines[::-1]]

    assert codec.decode(rewrite(stored, old_lot, change), lot) == lot(
        best=line(count=2, reserve=1), by_name={"c": line(count=3), "b": line(count=4, reserve=2)},
        lines=[line(count=0), second, first], reserve=5000,
    )  # fmt: skip
    assert codec.decode(rewrite(stored, old_lot, lambda value: value.lines.pop(0)), lot).lines == [second]
    with pytest.raises(ValueError, match=r"an item of a list or a set has changed.*\((reserve|1|1, 3)\)"):
        rewrite(stored, old_lot, lambda value: setattr(value.lines[0], "count", 7))


@pytest.mark.parametrize("balance", [0, 5000])
def test_field_that_a_validator_has_moved_is_not_kept(balance):
    class Account(BaseModel):
        cents: int = 0

        @model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"cents": data["balance"]} if "balance" in data else data

    stored = {"balance": balance, "owner": "anna"}
    assert codec.decoder_for(Account).decode(codec.encode(stored)).cents == balance
    written = rewrite(stored, Account, lambda value: setattr(value, "cents", 1))
    assert codec.decode(written) == {"cents": 1, "owner": "anna"}


def test_change_of_an_item_is_noticed_whatever_its_class_compares():
    line = define("dataclass", "Line", sku=(str, ""), count=(int, dataclasses.field(default=0, compare=False)))
    stored = [{"sku": "pen", "count": 1, "color": "red"}]
    with pytest.raises(ValueError, match="an item of a list or a set has changed"):
        rewrite(stored, list[line], lambda lines: setattr(lines[0], "count", 2))
    line = dataclasses.make_dataclass("Line", [("sku", str), ("count", int)], eq=False)
    assert codec.decode(rewrite(stored, list[line], lambda lines: None)) == stored


def test_entry_that_a_class_removes_from_its_dict_is_no_unknown_field():
    @dataclasses.dataclass
    class Cart:
        counts: dict[str, int]

        def __post_init__(self):
            self.counts = {sku: count for sku, count in self.counts.items() if count}

    stored = {"counts": {"pen": 1, "ink": 0}, "owner": "anna"}
    assert codec.decode(rewrite(stored, Cart, lambda cart: None)) == {"counts": {"pen": 1}, "owner": "anna"}
    (cart := Cart({"pen": 1})).counts["pen"] = 0
    assert not Checks(codec).encode_state(cart, Cart | create_model("Other", id=int), strictness="whole")[1]


@pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])
def test_rename_is_refused_and_other_changes_are_not(kind):
    def read(stored, **fields):
        return codec.decoder_for(list[define(kind, "Order", **fields)]).decode(codec.encode([stored]))[0]

    stored = {"cents": 500, "currency": "JPY"}
    for renamed in (str, "EUR"), (str | None, None):
        with pytest.raises(msgspec.ValidationError, match="has the field 'currency', which Order lacks, and no field"):
            read(stored, cents=(int, 0), unit=renamed)
    assert read(stored, cents=(int, 0)).cents == 500  # removed
    assert read(stored, cents=(int, 0), currency=(str, ""), unit=(str, "EUR")).unit == "EUR"  # added
    assert read(stored, cents=(int, 0), is_paid=(bool, False)).cents == 500  # both, and the types differ
    assert read(stored, cents=(int, 0), unit=(str, "JPY")).unit == "JPY"  # renamed, and nothing is lost


@dataclasses.dataclass
class Old:
    bids: int = 0


@dataclasses.dataclass
class New:
    bids: int = 0
    reserve: int = 0


@dataclasses.dataclass
class Renamed:
    bids: int = 0
    minimum: int = 0


def test_state_and_map_items_keep_their_unknown_fields():
    app = q.App("auction")

    @app.sharded(slots=1, max_active=1)  # so that a call to another key ends the instance
    class Lot(q.Component[str]):
        @q.call(idempotent=True)
        async def create(self) -> None:
            await self.state.put(New(0, 5000))
            for name in "ab":
                await self.state.map("lots", New).put(name, New(0, 5000))
            await self.state.map("lists", list[New]).put("a", [New(0, 5000)])

        @q.call
        async def bid_as_old_worker(self) -> None:
            lot, lots = await self.state.get(Old, default=Old()), self.state.map("lots", Old)
            await self.state.get(dict[str, Any], default={})
            for bids in 1, 2:
                await self.state.put(dataclasses.replace(lot, bids=bids))
            for name, item in [pair async for pair in lots.items()]:
                await lots.put(name, Old(item.bids + 2))
            with pytest.raises(Unsupported, match="would drop stored fields"):
                await self.state.map("lists", list[Old]).put("a", [Old(1)])

        @q.read
        async def show(self) -> list[New]:
            with pytest.raises(InvalidArgument, match=r"as after a rename; .* raise `schema`"):
                await self.state.get(Renamed, default=Renamed())
            with pytest.raises(InvalidArgument, match=r"as after a rename\. Put the old field back"):
                await self.state.map("lots", Renamed).get("a")
            items = [item async for item in self.state.map("lots", New).values()]
            return [await self.state.get(New, default=New()), *items]

    async def scenario():
        await Lot.at("vase").create()
        await Lot.at("other").create()
        await Lot.at("vase").bid_as_old_worker()
        assert await Lot.at("vase").show() == 3 * [New(2, 5000)]
        Lot.schema = 2
        await Lot.at("other").create()

    play(app, scenario, remote=False)
    assert Lot.__quorate__.decode_state(1, codec.encode(New(2, 5000)), Old) == Old(2)


async def transfer(self, cents: int, *, source: str, target: str) -> None: ...
async def swapped(self, *, target: str, source: str, cents: int) -> None: ...
async def renamed(self, amount: int, *, source: str, target: str) -> None: ...
async def inserted(self, cents: int, *, note: str = "", source: str, target: str) -> None: ...
async def shortened(self, cents: int, *, target: str) -> None: ...


VERSIONS = {
    swapped: {"target": "ben", "source": "anna", "cents": 5},
    renamed: {"amount": 5, "source": "anna", "target": "ben"},
    inserted: {"cents": 5, "note": "", "source": "anna", "target": "ben"},
}


def test_arguments_of_a_call_or_a_message_are_matched_by_name():
    def send(sender, receiver, **named):
        sender, receiver = (Method("Bank", "transfer", q.call(one), codec) for one in (sender, receiver))
        arguments = receiver.receive_arguments(sender.encode_message((), named), sender.signature)
        return dict(zip((parameter.name for parameter in receiver.parameters), arguments, strict=True))

    for version, named in VERSIONS.items():
        assert send(transfer, version, cents=5, source="anna", target="ben") == named
        assert send(version, transfer, **named) == {"cents": 5, "source": "anna", "target": "ben"}
    with pytest.raises(Unsupported, match="would drop argument number 2"):
        send(transfer, shortened, cents=5, source="anna", target="ben")
    with pytest.raises(InvalidArgument, match="the argument 'source' is missing"):
        send(shortened, transfer, cents=5, target="ben")


def bank(version):
    app = q.App("bank")

    async def first(cents: int, *, source: str, target: str, note: str = "") -> str:
        return f"{cents} from {source} to {target}{note}"

    async def second(amount: int, *, target: str, source: str) -> str:
        return f"{amount} from {source} to {target}"

    task = app.task(name="transfer", where=["bank"])(first if version == 1 else second)
    order = define("dataclass", "Order", cents=(int, 0), **{"currency" if version == 1 else "unit": (str, "EUR")})

    @app.workflow(slots=1)
    class Book(q.Workflow[order, str]):
        go = q.Signal()

        async def run(self, order) -> str:
            await self.go.wait()
            return repr(order)

    return app, task, Book, order


@in_event_loop
async def test_waiting_tasks_and_runs_meet_a_new_version():
    async def becomes_stuck(run, reason):
        async def is_stuck():
            return (await run.status()).status == "stuck"

        await until(is_stuck)
        assert reason in (await run.status()).reason

    async with quorate.aio.local() as client:
        app, task, book, order = bank(1)
        async with app.run(client):
            await task.at("stored").start(5, source="anna", target="ben")
            await task.at("noted").start(5, source="anna", target="ben", note=", urgently")
            await book.at("yen").start(order(500, "JPY"))
        async with app.connect(client):
            await task.at("enqueued").aenqueue(5, source="anna", target="ben")
        app, task, book, order = bank(2)
        async with app.run(client, labels=["bank"]):
            assert [await task.at(id).result() for id in ("stored", "enqueued")] == 2 * ["5 from anna to ben"]
            await becomes_stuck(task.at("noted"), "the argument 'note' has a value")
            await book.at("yen").signal(book.go, None)
            await becomes_stuck(book.at("yen"), "has the field 'currency', which Order lacks")


def test_stored_start_that_lists_its_generated_fields_is_read():
    order = create_model("Order", id=(UUID, Field(default_factory=uuid4)), cents=int)

    @q.App("orders").workflow
    class Ship(q.Workflow[list[order], None]):
        async def run(self) -> None: ...

    data = codec.encode([[{"id": UUID(int=1), "cents": 5}], {"generated": ["0.0.id"]}])
    [[input]] = Ship.__quorate__.methods["start"].decode_arguments(data)
    assert (input.id, input.model_fields_set) == (UUID(int=1), {"cents"})


def test_task_that_was_stored_without_names_is_read_by_position():
    _, task, *_ = bank(1)
    assert task._decode_input(codec.encode([5, "anna", "ben"])) == task.input(5, source="anna", target="ben")


def test_input_of_a_task_is_shown_without_names_and_keeps_its_stored_shape():
    app, task, *_ = bank(1)
    input, empty = task.input(5, source="anna", target="ben"), app.task(lambda: None, name="empty")
    assert to_plain_data(codec.encode(input)) == [5, "anna", "ben", ""]
    assert to_plain_data(codec.encode(empty.input())) == []
    later = q.App("later").task(lambda note="": None, name="empty")
    assert later._decode_input(codec.encode(empty.input())) == later.input()
    assert empty._decode_input(Checks(codec).encode_state(later.input(), type(later.input()))[0]) == empty.input()
    fields = [(field.name, field.type, field.default) for field in msgspec.structs.fields(input)]
    array = msgspec.defstruct("transfer", fields, array_like=True, kw_only=True)(**msgspec.structs.asdict(input))
    old, new = (Shapes(codec, [Parameter("input", 0, type(one))]).of([one]) for one in (array, input))
    assert (old, codec.digest(array)) == (new, codec.digest(input))
