"""Arguments are compared with earlier ones after their types have gained or lost fields."""

import copy
import dataclasses
import random
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Optional, Union
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

import quorate.app as q
from quorate import InvalidArgument
from quorate.app.core.records.call_id import CallId
from quorate.app.core.records.head import Result
from quorate.app.model.methods import Method
from quorate.app.values.codec import Codec

STRUCTS = {"struct": {}, "array": {"array_like": True}, "renamed": {"rename": "upper"}, "tagged": {"tag": True}}
IN_MODELS = ["model", "dataclass", "tuple", "dict"]
KINDS = [*STRUCTS, "attrs", *IN_MODELS]
HASHABLE = [*STRUCTS, "attrs", "dataclass", "tuple"]
REQUIRED = object()


def method_for(annotation):
    async def take(self, order): ...

    take.__annotations__ = {"order": annotation, "return": annotation}
    return Method("Shop", "take", q.call(idempotent=True)(take), Codec())


class Sent(NamedTuple):
    method: Method
    data: bytes
    digest: bytes
    shape: bytes


def send(annotation, value):
    method = method_for(annotation)
    return Sent(
        method,
        method.encode_arguments((value,), {}),
        method.digests.step_digest((value,), {}),
        method.digests.shape((value,), {}),
    )


def compare(old, new, *, has_data=False, has_shape=True):
    """Return the difference, if the journal has the digest, and perhaps the arguments and the shape."""
    if old.digest == new.digest:
        return None
    return new.method.digests.compare_steps(new.data, new.shape, old.data * has_data, old.digest, old.shape * has_shape)


def make_class(kind, name, fields):
    """Return a class of some kind. ``fields`` are names, types and defaults."""
    specs = [(field, type) if default is REQUIRED else (field, type, default) for field, type, default in fields]
    if kind in STRUCTS:
        return msgspec.defstruct(name, specs, frozen=True, **STRUCTS[kind])
    if kind == "dataclass":
        return dataclasses.make_dataclass(name, specs, frozen=True)
    if kind == "dict":
        return TypedDict(name, {field: type for field, type, _ in fields}, total=False)
    if kind == "model":
        return pydantic.create_model(name, **{spec[0]: (*spec[1:], ...)[:2] for spec in specs})
    body = {"__annotations__": {spec[0]: spec[1] for spec in specs}, "__module__": __name__}
    body |= {spec[0]: spec[2] for spec in specs if len(spec) == 3}
    if kind == "attrs":
        return attrs.frozen(type(name, (), body))
    return type(NamedTuple.__mro_entries__((NamedTuple,))[0])(name, NamedTuple.__mro_entries__((NamedTuple,)), body)


@dataclasses.dataclass
class Node:
    """A generated type: an ``int``, a container of ``parts``, or a record whose ``parts`` have ``names``."""

    kind: str
    parts: list[Node] = dataclasses.field(default_factory=list)
    names: list[str] = dataclasses.field(default_factory=list)
    name: str = ""
    has_default: bool = False
    literal: bool = False

    def records(self):
        if self.kind in KINDS:
            yield self
        for part in self.parts:
            yield from part.records()


class Generator:
    """Makes types and values. A value is plain data with unique numbers, which any version of its type can build."""

    def __init__(self, seed):
        self.random, self.count = random.Random(seed), 0

    def number(self):
        self.count += 1
        return self.count

    def record(self, depth, kinds, kind=None):
        kind = kind or self.random.choice(kinds)
        inner = IN_MODELS if kind == "model" else kinds
        parts = [Node("int"), *(self.type(depth - 1, inner) for _ in range(self.random.randint(1, 2)))]
        parts += [Node("int", has_default=True) for _ in range(self.random.randint(0, 1))]
        return Node(kind, parts, [f"f{self.number()}" for _ in parts], f"C{self.number()}")

    def type(self, depth, kinds):
        choices = ["record", "optional", "pair"] + ["list", "mapping"] * (kinds is not HASHABLE)
        choices += ["set", "keys", "structs"] * (kinds is KINDS) + ["models"] * (kinds is IN_MODELS)
        kind = self.random.choice(choices) if depth > 0 else "int"
        if kind == "int":
            return Node(kind)
        if kind == "record":
            return self.record(depth, kinds)
        if kind in ("structs", "models"):
            parts = [self.record(depth, kinds, "tagged" if kind == "structs" else "model") for _ in range(2)]
            parts[1].names[0] = parts[0].names[0]
            parts[0].literal = parts[1].literal = kind == "models"
            return Node("list", [Node("union", parts)]) if kind == "structs" else self.in_model(Node("union", parts))
        inner = HASHABLE if kind in ("set", "keys") else kinds
        return Node(kind, [self.record(depth, inner) for _ in range(2 if kind == "pair" else 1)])

    def in_model(self, union):
        return Node("model", [Node("int"), Node("list", [union])], ["first", "items"], f"C{self.number()}")

    def value(self, node):
        if node.kind == "int":
            return [0 if node.has_default and self.random.random() < 0.5 else self.number()]
        if node.kind in KINDS:
            return {name: self.value(part) for name, part in zip(node.names, node.parts, strict=True)}
        if node.kind == "union":
            return (choice := self.random.randrange(2)), self.value(node.parts[choice])
        count = {"pair": 2, "optional": self.random.randint(0, 1)}.get(node.kind, self.random.randint(0, 3))
        return [self.value(node.parts[at % len(node.parts)]) for at in range(count)]

    def evolve(self, root, *, adds, removes, only_last):
        """Return a copy of a type with some changes. The first field of each record stays, so items do not merge."""
        root = copy.deepcopy(root)
        for record in self.random.sample(records := list(root.records()), min(len(records), 2)):
            is_array = record.kind in ("array", "tuple")
            does_remove = removes and (not adds or self.random.random() < 0.6)
            if does_remove:
                at = -1 if only_last and is_array else self.random.randrange(1, len(record.parts))
                del record.parts[at], record.names[at]
            if adds and not (does_remove and only_last and is_array):
                record.parts.append(Node("int", has_default=True))
                record.names.append(f"f{self.number()}")
        return root


def annotation_of(node):
    parts = [annotation_of(part) for part in node.parts]
    if node.kind in KINDS:
        defaults = [0 if part.has_default else REQUIRED for part in node.parts]
        fields = list(zip(node.names, parts, defaults, strict=True))
        if node.literal:
            fields.insert(0, ("kind", Literal[node.name], node.name))
        node.cls = make_class(node.kind, node.name, fields)
        return node.cls
    return {
        "int": lambda: int,
        "optional": lambda: Optional[parts[0]],  # noqa: UP045
        "union": lambda: Union[tuple(parts)],  # noqa: UP007
        "pair": lambda: tuple[tuple(parts)],
        "list": lambda: list[parts[0]],
        "set": lambda: frozenset[parts[0]],
        "keys": lambda: dict[parts[0], int],
        "mapping": lambda: dict[str, parts[0]],
    }[node.kind]()


def build(node, value):
    if node.kind == "int":
        return value[0]
    if node.kind in KINDS:
        parts = zip(node.names, node.parts, strict=True)
        return node.cls(**{name: build(part, value[name]) for name, part in parts if name in value})
    if node.kind == "union":
        return build(node.parts[value[0]], value[1])
    items = [build(node.parts[at % len(node.parts)], item) for at, item in enumerate(value)]
    if node.kind == "optional":
        return items[0] if items else None
    if node.kind == "mapping":
        return {f"key{at}": item for at, item in enumerate(items)}
    return {"pair": tuple, "list": list, "set": frozenset, "keys": lambda keys: dict.fromkeys(keys, 1)}[node.kind](
        items
    )


def changes(node, value, path="order"):
    """Yield the name of each field, with a function that makes a real change to it."""
    if node.kind == "int":
        yield path, lambda: value.__setitem__(0, 0 if value[0] % 2 else -1)
    elif node.kind in KINDS:
        for name, part in zip(node.names, node.parts, strict=True):
            if name in value:
                yield from changes(part, value[name], f"{path}.{name}")
            else:
                yield f"{path}.{name}", lambda name=name: value.update({name: [-1]})
    elif node.kind == "union":
        yield from changes(node.parts[value[0]], value[1], path)
    else:
        if value and node.kind != "pair":
            yield path, value.pop
        if len(value) > 1 and node.kind in ("list", "mapping"):
            yield path, value.reverse
        for at, item in enumerate(value):
            yield from changes(node.parts[at % len(node.parts)], item, path)


@pytest.mark.parametrize("first_seed", range(0, 200, 50))
@pytest.mark.parametrize("stored", ["shape", "arguments", "digest"])
def test_generated_changes_of_types_match_and_changes_of_values_do_not(stored, first_seed):
    options = {"has_data": stored == "arguments", "has_shape": stored == "shape"}
    for seed in range(first_seed, first_seed + 50):
        generator = Generator(seed)
        before = generator.record(3, KINDS)
        value = generator.value(before)
        adds, removes = (True, False) if stored == "digest" else [(True, False), (False, True), (True, True)][seed % 3]
        after = generator.evolve(before, adds=adds, removes=removes, only_last=stored != "shape")
        old = send(annotation_of(before), build(before, value))
        annotation = annotation_of(after)
        if not (stored == "digest" and has_named_tuple_in_model(after)):
            assert compare(old, send(annotation, build(after, value)), **options) is None, seed
        count = len(list(changes(after, value)))
        for number in generator.random.sample(range(count), min(count, 4)):
            path, change = list(changes(after, changed := copy.deepcopy(value)))[number]
            change()
            difference = compare(old, send(annotation, build(after, changed)), **options)
            assert difference is not None, (seed, path)
            assert stored == "digest" or difference.startswith(path), (seed, path, difference)


def has_named_tuple_in_model(root):
    """A digest without a shape sees such a tuple as pydantic dumps it, without the names of its fields."""
    return any(inner.kind == "tuple" for outer in root.records() if outer.kind == "model" for inner in outer.records())


def versions(kind):
    """Return an order, one that has gained a field, and one that has lost one."""
    fields = [("id", int, REQUIRED), ("note", str, ""), ("coupon", str | None, None)]
    return [make_class(kind, "Order", fields[:count]) for count in (2, 3, 1)]


@pytest.mark.parametrize("kind", KINDS)
def test_shape_of_long_arguments_is_short_and_ignores_added_and_removed_fields(kind):
    first, gained, lost = versions(kind)
    old = send(list[first], [first(id=id, note="secret") for id in range(2000)])
    assert len(old.shape) < 80
    assert compare(old, send(list[gained], [gained(id=id, note="secret") for id in range(2000)])) is None
    assert compare(old, send(list[lost], [lost(id=id) for id in range(2000)])) is None
    assert compare(old, send(list[first], [first(id=id) for id in range(2000)])) == "order.note differs"


@pytest.mark.parametrize("kind", KINDS)
def test_stored_result_is_read_after_its_type_has_changed(kind):
    first, gained, lost = versions(kind)
    data = method_for(dict[str, list[first]]).encode_result({"a": [first(id=1, note="b")]})
    assert method_for(dict[str, list[gained]]).decode_result(data) == {"a": [gained(id=1, note="b")]}
    assert method_for(dict[str, list[lost]]).decode_result(data) == {"a": [lost(id=1)]}


def test_arguments_without_records_have_no_shape():
    for annotation, value in (
        (int, 1),
        (Any, {"a": [1, {2}]}),
        (list[UUID], [uuid4()]),
        (versions("struct")[0] | None, None),
    ):
        assert send(annotation, value).shape == b""


def test_shape_never_changes():
    first = versions("struct")[0]
    assert send(dict[str, frozenset[first]], {"a": frozenset([first(1), first(2, "b")])}).shape.hex() == (
        "94c4087d13ff40e862d983c43234069224cb91bb7a1f19999399f168bd9c98d8d6cf8f9e651a477c80e1dbe405f4d262e6328fe5e6e7b1"
        "a659bbdb9a0785f8c40ae587032c3d2fc6ed203f90"
    )


def test_values_that_move_between_the_items_of_a_set_differ():
    first, gained, _ = versions("struct")
    old = send(set[first], {first(1, "a"), first(2, "b")})
    assert compare(old, send(set[gained], {gained(1, "b"), gained(2, "a")})) == "order differs"


def test_field_that_equals_its_default_only_after_a_removal_matches():
    first, _, lost = versions("struct")
    before, after = (make_class("struct", "Cart", [("last", cls, cls(0))]) for cls in (first, lost))
    assert compare(send(before, before(first(0, "a"))), send(after, after(lost(0)))) is None


def test_int_for_a_float_matches_its_decoded_copy():
    fields = [("price", float, REQUIRED), ("rates", list[float], REQUIRED), ("note", str, "")]
    before, after = make_class("struct", "Item", fields), make_class("struct", "Item", fields[:2])
    assert compare(send(before, before(5, [1], "a")), send(after, after(5, [1]))._replace(shape=b"")) is None


def test_another_class_with_the_same_values_differs():
    cat, dog = (make_class("model", name, [("kind", Literal[name], name), ("age", int, 1)]) for name in ("cat", "dog"))
    for annotation in cat | dog, Any:
        assert compare(send(annotation, cat()), send(annotation, dog())) is not None


def test_none_that_was_given_differs_from_a_field_that_was_not():
    gained = versions("model")[1]
    assert compare(send(gained, gained(id=1)), send(gained, gained(id=1, coupon=None))) == "order.coupon differs"


def test_fields_that_only_pydantic_can_encode_are_compared():
    opaque = Annotated[
        range,
        pydantic.PlainValidator(lambda value: range(value) if type(value) is int else value),
        pydantic.PlainSerializer(lambda span: span.stop),
    ]
    fields = [
        ("path", Path, Path("a")),
        ("pin", pydantic.SecretStr, pydantic.SecretStr("1")),
        ("span", opaque, range(1)),
    ]
    before, after = make_class("model", "Job", fields), make_class("model", "Job", [*fields, ("more", int, 0)])
    old = send(before, before())
    assert compare(old, send(after, after())) is None
    for name, value in ("path", "b"), ("pin", "2"), ("span", range(2)):
        assert compare(old, send(after, after(**{name: value}))) == f"order.{name} differs"


def test_type_with_too_many_fields_has_a_short_shape_that_ignores_added_ones():
    fields = [(f"f{number}", int, 0) for number in range(300)]
    before, after = make_class("struct", "Wide", fields[:-1]), make_class("struct", "Wide", fields)
    old = send(before, before(1))
    assert len(old.shape) < 20
    assert compare(old, send(after, after(1))) is None
    assert compare(old, send(after, after(2))) is not None


def test_kept_result_without_a_shape_refuses_a_value_that_its_receiver_would_drop():
    first, gained, _ = versions("struct")
    receiver = method_for(first)
    result = Result("key", 0, 0.0, msgspec.Raw(b"\x01"), digest=receiver.digests.digest((first(1),), {}))
    sent = send(gained, order := gained(1, coupon="free"))
    digest = sent.method.digests.digest((order,), {})
    with pytest.raises(InvalidArgument, match="other arguments"):
        result.replay(CallId("key", 0, 0, 0.0, digest, shape=sent.shape, arguments=sent.data, method=receiver))


class Payment(pydantic.BaseModel):
    cents: int
    id: UUID = pydantic.Field(default_factory=uuid4)


def test_nested_call_must_repeat_its_generated_values():
    method, shapes = method_for(Payment), {}
    for is_nested in False, True:
        shapes[is_nested] = {method.digests.shape((Payment(cents=1),), {}, is_nested) for _ in range(2)}
    assert (len(shapes[False]), len(shapes[True])) == (1, 2)
