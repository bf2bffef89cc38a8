"""Spares each story the analysis of types that a worker does once at its start. It would take half of the time.

None of this changes what a worker does. The parent process fills the caches, and its children inherit them.
"""

import contextlib
import functools
import sys
import unittest.mock

import quorate.app as q
from quorate.app.model.methods import Method
from quorate.app.model.resources import Resources
from quorate.app.values import annotations
from quorate.errors import ConfigError
from simulator.accounts import declare_accounts

_find_parts = annotations.parts
_parts = {}


def _remember_parts(annotation, **options):
    key = annotation, repr(annotation), *options.items()  # unions are equal in any order
    if key not in _parts:
        _parts[key] = list(_find_parts(annotation, **options))
    return iter(_parts[key])


def take():
    """Take the shortcuts, and return the stack that undoes them."""
    stack = contextlib.ExitStack()
    stack.enter_context(unittest.mock.patch.object(Method, "check_types", return_value=None))  # it only warns
    for name, module in list(sys.modules.items()):
        if name.startswith("quorate.app.") and vars(module).get("parts") is _find_parts:
            stack.enter_context(unittest.mock.patch.object(module, "parts", _remember_parts))
    return stack


@functools.cache
def warm_up():
    app = q.App("warm")
    declare_accounts(None, {}, app, str)
    app.limit("limit", concurrency=1)

    @app.workflow
    class Flow(q.Workflow[str, str]):
        async def run(self, input):
            return input

    with take():
        for definition in app.definitions.values():
            definition.offer()
            with contextlib.suppress(ConfigError):  # only a worker provides what Quorate's own components need
                Resources().for_component(definition.cls)
