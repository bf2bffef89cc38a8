"""`quorate.aio` has the same names and parameters as `quorate`. Its methods are awaited instead of blocking."""

from __future__ import annotations

import inspect
from typing import Any

import pytest

import quorate
import quorate.aio

NAMES = (
    "Barrier", "Client", "Counter", "DistributedLock", "DoubleBarrier", "Election", "Group", "GroupWatch", "Item",
    "LiveMapping", "LiveRing", "Lock", "Membership", "MultiLock", "Node", "Observation", "Partition", "Partitions",
    "Permits", "Queue", "RWLock", "Registration", "Semaphore", "Services", "Session", "StickyLock", "Takeable", "Term",
    "Transaction", "Updates", "Watch",
)  # fmt: skip


def public(thing: Any) -> dict[str, Any]:
    return {name: getattr(thing, name) for name in dir(thing) if not name.startswith("_")}


@pytest.mark.parametrize("name", NAMES)
def test_both_classes_have_the_same_methods_and_parameters(name: str) -> None:
    sync, asynchronous = public(getattr(quorate, name)), public(getattr(quorate.aio, name))
    assert sync.keys() == asynchronous.keys()
    for method, function in sync.items():
        if callable(function):
            expected = [
                (parameter.name, parameter.kind, parameter.default)
                for parameter in inspect.signature(function).parameters.values()
            ]
            twin = inspect.signature(asynchronous[method]).parameters.values()
            assert [(parameter.name, parameter.kind, parameter.default) for parameter in twin] == expected, method
        else:
            assert inspect.isdatadescriptor(asynchronous[method]), method


@pytest.mark.parametrize("name", ["connect", "local"])
def test_both_functions_have_the_same_parameters(name: str) -> None:
    sync, asynchronous = (inspect.signature(getattr(module, name)).parameters for module in (quorate, quorate.aio))
    assert list(sync) == list(asynchronous)


def test_every_public_method_has_a_docstring() -> None:
    for module in (quorate, quorate.aio):
        for name in NAMES:
            for method, function in public(getattr(module, name)).items():
                assert inspect.getdoc(function), f"{module.__name__}.{name}.{method}"
