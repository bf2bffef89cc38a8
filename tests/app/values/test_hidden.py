"""Hidden parts of generated values are stored, and are missing from all that the outside sees."""

import collections
import dataclasses
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, Secret, SecretStr

import quorate.app as q
from app.support.hidden_values import VISIBLE, WORD, generate, leaks
from quorate import InvalidArgument
from quorate.app.admin.edits import restore_hidden_parts
from quorate.app.http.results import json_encoder
from quorate.app.model.extensions import Extensions
from quorate.app.values import flags
from quorate.app.values.hidden import MASK, conceal
from quorate.app.values.json import from_json, show, to_json

pytest.importorskip("pydantic", "2.12", reason="earlier releases have no exclude_if")

extensions = Extensions()
codec, checks = extensions.codec, extensions.checks


@pytest.mark.parametrize("first", range(0, 100, 50))
def test_generated_values_show_nothing_hidden_and_lose_nothing(first):
    for seed in range(first, first + 50):
        annotation, value = generate(seed)
        plain = to_json(codec.encode(value))
        for data in (
            checks.encoder(annotation, codec.decoder(annotation))(value),
            checks.encode_state(value, annotation)[0],
        ):
            assert to_json(data) == plain, seed
            assert leaks(plain), seed
            assert MASK not in str(plain), seed
            response = json_encoder(annotation, codec)(codec.decode(conceal(data, annotation), annotation))
            for shown in show(data), to_json(conceal(data)), response:
                assert not leaks(shown), (seed, shown)
                assert VISIBLE in str(shown), (seed, shown)
            assert restore_hidden_parts(from_json(show(data)), data) == data, seed


@pytest.mark.parametrize(
    "value",
    ["", "a" * 31, "é" * 200, "a" * 65_535, b"", b"\xff" * 300, [], [1] * 16, {}, {"a": 1}, 0, -1, -(2**31), 2**63 - 1],
    ids=lambda value: repr(value)[:12],
)
def test_flag_keeps_the_meaning_and_is_never_written_by_chance(value):
    data = msgspec.msgpack.encode(value)
    assert not flags.is_secret(data)
    assert flags.is_secret(marked := flags.flag_secret(data))
    assert msgspec.msgpack.decode(marked) == value


@pytest.mark.parametrize("value", [0.5, True, "a" * 65_536, -(2**31) - 1, 2**63], ids=lambda value: repr(value)[:12])
def test_secret_without_a_longer_form_is_hidden_by_its_container(value):
    assert not flags.is_secret(msgspec.msgpack.encode(value))
    model = pydantic.create_model("Model", name=str, one=Secret[type(value)], many=list[Secret[type(value)]])
    data = codec.encode(sent := model(name=VISIBLE, one=value, many=[value]))
    assert show(data) == {"name": VISIBLE, "one": MASK, "many": MASK}
    assert codec.decode(data, model) == sent


class User(BaseModel):
    name: str = VISIBLE
    password: SecretStr = SecretStr(WORD)
    note: str = Field(WORD, exclude=True)


class Open(BaseModel, extra="allow"):
    name: str = VISIBLE


class Renaming(User):
    @pydantic.model_serializer
    def rename(self):
        return {"user": self.name, "key": self.password.get_secret_value()}


class Public(BaseModel):
    name: str = VISIBLE


class Private(Public):
    password: SecretStr = SecretStr(WORD)


class Duck(BaseModel):
    user: pydantic.SerializeAsAny[Public]


class Keyed(BaseModel):
    by_token: dict[SecretStr, Any]


class Conditional(BaseModel):
    note: str = Field(exclude_if=lambda note: note == WORD)


@dataclasses.dataclass
class Row:
    name: str = VISIBLE
    note: Annotated[str, Field(exclude=True)] = WORD


@pytest.mark.parametrize(
    "value",
    [
        Open(user=User()), Open(token=SecretStr(WORD)), Renaming(), Duck(user=Private()), Conditional(note=WORD),
        Keyed(by_token={WORD: SecretStr(WORD)}), {"rows": [Row()]}, Row(), [SecretStr(WORD)],
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_state_without_a_type_shows_nothing_hidden(value):
    data = checks.encode_state(value)[0]
    assert leaks(to_json(data))
    assert not leaks(show(data))


def test_plain_data_for_a_class_is_hidden_like_an_instance():
    plain = {"name": VISIBLE, "password": WORD, "note": WORD}
    for data in checks.encode_state(plain, User)[0], checks.mark_encoded(codec.encode(plain), User):
        assert show(data) == {"name": VISIBLE, "password": MASK, "note": MASK}


def test_concealing_leaves_what_a_validator_needs_and_masks_extras():
    class Packed(BaseModel):
        token: SecretStr
        count: int
        anything: Any = None

        @pydantic.model_serializer
        def pack(self):
            return {"packed": [self.token, self.count]}

        @pydantic.model_validator(mode="before")
        @classmethod
        def unpack(cls, data):
            return dict(zip(("token", "count"), data["packed"], strict=True)) if "packed" in data else data

    value = Packed(token=WORD, count=3)
    assert codec.decode(conceal(codec.encode(value), Packed), Packed) == value
    assert codec.decode(conceal(codec.encode(User()), Open), Open) == Open(password=MASK)


def test_field_is_shown_if_its_condition_is_false():
    assert show(codec.encode(Conditional(note=VISIBLE))) == {"note": VISIBLE}


def test_edit_keeps_the_parts_that_have_masks_and_hides_their_replacements():
    stored = codec.encode({"owner": User(), "guests": [User(name="a"), User(name="b")]})
    edit = show(stored)
    edit["owner"] |= {"name": "ben", "password": "new"}
    data = restore_hidden_parts(from_json(edit), stored)
    assert to_json(data) == to_json(stored) | {"owner": {"name": "ben", "password": "new", "note": WORD}}
    assert show(data)["owner"] == {"name": "ben", "password": MASK, "note": MASK}
    for guests in edit["guests"][::-1], edit["guests"][:1]:
        with pytest.raises(InvalidArgument, match="--reveal"):
            restore_hidden_parts(from_json(edit | {"guests": guests}), stored)
    with pytest.raises(InvalidArgument, match="--reveal"):
        restore_hidden_parts(from_json(edit), None)


@pytest.mark.parametrize(
    "stored", [b"", b"\xc1", b"\x81\xa1a", b"\x81\xa1\xff\x01", codec.encode(User())[:-3], b"\x91" * 5000 + b"\x01"],
    ids=lambda stored: stored[:4].hex(),
)  # fmt: skip
def test_edit_replaces_a_damaged_value(stored):
    new = from_json({"name": "ben"})
    assert restore_hidden_parts(new, stored) == new


def test_edit_may_move_text_that_only_looks_like_a_mask():
    new = from_json({"cards": ["1234", MASK, MASK]})
    assert restore_hidden_parts(new, from_json({"cards": [MASK]})) == new
    with pytest.raises(InvalidArgument, match="--reveal"):
        restore_hidden_parts(new, from_json({"cards": []}))


def test_field_is_hidden_and_stored_if_its_condition_raises():
    class Fragile(BaseModel):
        codes: list[int] = Field(exclude_if=lambda codes: codes[0] > 0)

    data = codec.encode(Fragile(codes=[]))
    assert (to_json(data), show(data)) == ({"codes": []}, {"codes": MASK})


def test_value_inside_of_bytes_is_masked_only_in_a_record_that_has_encoded_values():
    data = codec.encode([codec.encode([codec.encode(User())]), b"\xdb\0\0 is not MessagePack"])
    assert show(data) == to_json(data)
    outer, other = codec.decode(from_json(show(data, has_encoded_values=True)))
    assert to_json(codec.decode(outer)[0]) == {"name": VISIBLE, "password": MASK, "note": MASK}
    assert other == b"\xdb\0\0 is not MessagePack"


def test_generic_secret_in_a_struct_is_accepted_without_a_warning():
    class Card(msgspec.Struct):
        pin: Secret[int]

    codec.check(Card)
    assert codec.decode(codec.encode(Card(Secret(1234))), Card).pin.get_secret_value() == 1234


@dataclasses.dataclass
class Badge:
    name: str
    pin: Annotated[str, Field(exclude=True)]


def test_message_hides_an_excluded_field_of_a_signal_and_of_an_input():
    app = q.App("doors")

    @app.workflow
    class Visit(q.Workflow[Badge, None]):
        arrived = q.Signal(Badge)

        async def run(self, badge: Badge) -> None: ...

    methods, shown = Visit.__quorate__.methods, {"name": VISIBLE, "pin": MASK}
    signal = methods["signal"].encode_message((Visit.arrived, Badge(VISIBLE, WORD)), {})
    start = methods["start"].encode_message((Badge(VISIBLE, WORD),), {})
    assert [show(signal)[1], show(start)[0]] == [shown, shown]
    assert to_json(signal)[1]["pin"] == to_json(start)[0]["pin"] == WORD


@pytest.mark.parametrize("is_used_first", [False, True])
@pytest.mark.parametrize("has_child", [False, True])
@pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])
def test_subclass_hides_its_fields_if_it_is_defined_after_the_declaration(kind, has_child, is_used_first):
    def define(name, fields, base=None):
        if kind == "model":
            return pydantic.create_model(name, __base__=base, **fields)
        make = dataclasses.make_dataclass if kind == "dataclass" else msgspec.defstruct
        return make(name, list(fields.items()), bases=(base,) if base else ())

    person = define("Person", {"name": str})
    parent = define("Member", {}, person) if has_child else person
    team = define("Team", {"lead": pydantic.SerializeAsAny[person] if kind == "model" else person})
    send = checks.encoder(team, codec.decoder(team))
    encoders = [send, lambda value: checks.encode_state(value, team)[0]]
    if is_used_first:
        for encode in encoders:
            assert show(encode(team(lead=person(name=VISIBLE)))) == {"lead": {"name": VISIBLE}}

    admin = define("Admin", {"password": SecretStr if kind == "model" else str}, parent)
    for encode in encoders:
        data = encode(team(lead=admin(name=VISIBLE, password=WORD)))
        assert show(data) == {"lead": {"name": VISIBLE, "password": MASK}}
        assert to_json(data)["lead"]["password"] == WORD


def test_model_hides_a_plain_field_that_the_subclass_of_an_inner_model_adds():
    class Person(BaseModel):
        name: str

    class Admin(Person):
        password: str

    class Team(BaseModel):
        lead: pydantic.SerializeAsAny[Person]

    data = checks.encoder(Team, codec.decoder(Team))(Team(lead=Admin(name=VISIBLE, password=WORD)))
    assert show(data) == {"lead": {"name": VISIBLE, "password": MASK}}
    assert to_json(data)["lead"]["password"] == WORD


def test_field_is_hidden_if_only_a_subclass_excludes_it():
    @dataclasses.dataclass
    class Card:
        pin: str

    @dataclasses.dataclass
    class PrivateCard(Card):
        pin: Annotated[str, Field(exclude=True)]

    encode = checks.encoder(Card, codec.decoder(Card))
    assert [show(encode(card)) for card in (Card(VISIBLE), PrivateCard(WORD))] == [{"pin": VISIBLE}, {"pin": MASK}]


def test_value_that_its_own_type_cannot_read_is_sent_with_its_fields_hidden():
    annotation = tuple[Badge, collections.Counter[str], int]
    data = checks.encoder(annotation, codec.decoder(annotation))((Badge(VISIBLE, WORD), {}, "not a number"))
    assert show(data) == [{"name": VISIBLE, "pin": MASK}, {}, "not a number"]
