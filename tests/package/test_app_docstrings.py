"""Every public function, method and constructor of ``quorate.app`` has a docstring that names its parameters."""

from __future__ import annotations

import functools
import inspect
import re

import pytest

import quorate.app as q
from quorate.app import http
from quorate.app.model.index import BoundIndex
from quorate.app.model.state import State, StateMap
from quorate.app.sync import SyncRunning
from quorate.testing import apps

RETURNED = [BoundIndex, q.Schedules, State, StateMap, SyncRunning, apps.AppRig, apps.ManualClock]
"""Classes whose instances users get from the public ones."""
NOT_CONSTRUCTED = [q.Component, q.Limit, q.Listing, q.Running, q.WorkflowHandle, q.StateStore, q.IndexStore, *RETURNED]
NOT_CONSTRUCTED += [q.Database, q.Task, q.TaskHandle, q.TaskQueue]
"""Classes that only Quorate instantiates, or that are only base classes."""


def is_ours(thing):
    return getattr(getattr(thing, "__objclass__", thing), "__module__", "").startswith(("quorate.app", apps.__name__))


def public_callables():
    exported = [getattr(module, name) for module in (q, http, apps) for name in module.__all__]
    for thing in filter(is_ours, [*exported, *RETURNED]):
        if inspect.isroutine(thing):
            yield thing
        elif inspect.isclass(thing):
            if thing not in NOT_CONSTRUCTED and inspect.isfunction(thing.__init__) and is_ours(thing.__init__):
                yield thing
            members = (getattr(thing, name, None) for name in dir(thing) if not name.startswith("_"))
            methods = (member for member in members if not isinstance(member, functools.cached_property))
            yield from (member for member in methods if inspect.isroutine(member) and is_ours(member))


def undocumented(function):
    """Return the parameters that the docstring names neither in double backquotes nor with ``:param``."""
    text = inspect.getdoc(function) or ""
    names = [name for name in inspect.signature(function).parameters if name != "self"]
    return [name for name in names if not re.search(rf"``\**{name}=?``|:param {name}:", text)]


CALLABLES = {function.__qualname__: function for function in public_callables()}


@pytest.mark.parametrize("name", CALLABLES)
def test_docstring_names_every_parameter(name):
    assert inspect.getdoc(CALLABLES[name])
    assert undocumented(CALLABLES[name]) == []


def test_functions_methods_and_constructors_are_checked():
    assert {"call", "App", "App.run", "Component.at", "StateMap.items", "WorkflowHandle.start"} <= set(CALLABLES)


def test_parameter_that_is_only_a_word_of_the_text_is_reported():
    def function(key, *values, timeout):
        """Store ``*values`` under a key, within ``timeout_ms``."""

    assert undocumented(function) == ["key", "timeout"]
