"""The compiled classes of the framework declare everything that they use of their Python subclasses."""

from __future__ import annotations

import ast
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.app.core import _core

CORE = Path(__file__).parents[2] / "src/quorate/app/core"
SUBCLASSES = {
    "BaseActivation": "runtime.activation:Activation",
    "BaseCaller": "calling.caller:Caller",
    "BaseClusterStore": "stores.cluster:ClusterStore",
    "BaseConnection": "transport.connection:Connection",
    "BaseDefinition": "model.definition:Definition",
    "BaseEndpoint": "runtime.endpoint:RemoteEndpoint",
    "BaseHost": "runtime.host:Host",
    "BaseIncomingMessage": "delivery.inbox:IncomingMessage",
    "BaseIndexer": "state.indexer:Indexer",
    "BaseInvocation": "runtime.incoming:Incoming",
    "BaseKeyState": "state.key:KeyState",
    "BaseMethod": "model.methods:Method",
    "BasePeer": "transport.peers:Peer",
    "BaseReplay": "workflows.replay.replay:Replay",
    "BaseRunLoop": "workflows.replay.loop:RunLoop",
    "BaseStateView": "state.view:StateView",
}

NOT_CODE = re.compile(r'""".*?"""|# [^\n]*', re.DOTALL)
CLASS = re.compile(r"^cdef class (\w+)(?:\((\w+)\))?: *\n((?:(?: .*)?\n)*)", re.MULTILINE)
VARIABLES = re.compile(r"^( +)cdef (?:public |readonly )?(\w+) ([\w, \[\]]+?) *(?:=.*)?$", re.MULTILINE)
METHOD = re.compile(r"^    (?:c?p?def [\w ]*?(\w+)\(|((?:\w+ = )+)(?:abstract|None *)$)", re.MULTILINE)
FUNCTION_START = re.compile(r"^(?=(?:    )?c?p?def [\w ]+\()", re.MULTILINE)
# A cast, `type(self)` or a variable, followed by attributes. The lookahead also finds those inside of a cast.
ACCESS = re.compile(r"(?=(?:\(<(\w+)\??>(?:[^()]|\(.*?\))*?\)|type\((self)\)|(?<![\w.])(\w+))((?:\.\w+)+))")


def members_by_class(source: str) -> dict[str, dict[str, str]]:
    """Return the fields of each compiled class with their types, and its methods, including inherited ones."""
    classes: dict[str, dict[str, str]] = {}
    definitions: dict[str, tuple[str, str]] = {}
    for name, base, body in CLASS.findall(source):  # a class may have its fields in the .pxd file
        definitions[name] = base, definitions.get(name, ("", ""))[1] + body
    for name in definitions:
        members, ancestor = classes.setdefault(name, {}), name
        while ancestor:
            ancestor, body = definitions[ancestor]
            members |= {member: "" for names in METHOD.findall(body) for member in re.findall(r"\w+", " ".join(names))}
            for indent, kind, names in VARIABLES.findall(body):
                members |= dict.fromkeys(re.findall(r"\w+", names) if len(indent) == 4 else (), kind)
    return classes


def functions(source: str) -> Iterator[tuple[str, str]]:
    """Yield the class, if any, and the text of each function."""
    for owner, _, body in [*CLASS.findall(source), ("", "", CLASS.sub("", source))]:
        yield from ((owner, function) for function in FUNCTION_START.split(body))


def undeclared(source: str) -> set[str]:
    """Return the attributes that the source uses of a compiled class that does not have them."""
    source = NOT_CODE.sub("", source)
    classes, missing = members_by_class(source), set()
    for owner, function in functions(source):
        types = {name: kind for kind, name in re.findall(rf"\b({'|'.join(classes)}) (\w+)", function)}
        for _, kind, names in VARIABLES.findall(function):
            types |= dict.fromkeys(names.split(", "), kind)
        types["self"] = owner
        for cast, own_type, variable, attributes in ACCESS.findall(function):
            kind = cast or types.get(own_type or variable, "")
            for name in attributes.split(".")[1:]:
                if kind in classes and name not in classes[kind]:
                    missing.add(f"{kind}.{name}")
                kind = classes.get(kind, {}).get(name, "")
    return missing


def abstract_methods(base: str) -> set[str]:
    return {name for name, value in vars(getattr(_core, base)).items() if value is _core.abstract}


def test_core_declares_all_that_it_uses_of_its_classes() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in sorted(CORE.rglob("*.px[di]")))
    assert members_by_class(NOT_CODE.sub("", source)).keys() >= SUBCLASSES.keys()
    assert undeclared(source) == set()


@pytest.mark.parametrize("receiver", ["self", "type(self)", "self.next", "other", "local", "(<Base?>find(1))"])
def test_undeclared_call_is_detected(receiver: str) -> None:
    source = (
        "cdef class Base:\n    cdef Base next\n    _declared = abstract\n"
        f"    cdef run(self, Base other):\n        cdef Base first, local\n        {receiver}._declared()\n"
    )
    assert undeclared(source) == set()
    assert undeclared(source.replace("._declared", "._missing")) == {"Base._missing"}


def test_each_class_with_abstract_methods_names_its_subclass() -> None:
    bases = [name for name, value in vars(_core).items() if isinstance(value, type) and abstract_methods(name)]
    assert sorted(bases) == sorted(SUBCLASSES)


@pytest.mark.parametrize("base", SUBCLASSES)
def test_subclass_implements_all_abstract_methods(base: str) -> None:
    """This also fails if a declaration hides the method of a later base class."""
    subclass = pkgutil.resolve_name(f"quorate.app.{SUBCLASSES[base]}")
    assert issubclass(subclass, getattr(_core, base))
    assert [name for name in dir(subclass) if getattr(subclass, name, None) is _core.abstract] == []


@pytest.mark.parametrize("base", SUBCLASSES)
def test_stub_has_all_abstract_methods(base: str) -> None:
    """Otherwise mypy would not check the overrides. stubtest lets a stub omit private names."""
    stub = ast.parse((CORE / "_core.pyi").read_text(encoding="utf-8"))
    [body] = [node.body for node in stub.body if isinstance(node, ast.ClassDef) and node.name == base]
    assert abstract_methods(base) <= {node.name for node in body if isinstance(node, ast.FunctionDef)}
