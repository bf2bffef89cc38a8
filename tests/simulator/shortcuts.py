"""Spares each story the analysis of types that a worker does once at its start. It would take half of the time.

None of this changes what a worker does. The parent process fills the caches, and its children inherit them.
"""

import contextlib
import functools
import sys
import unittest.mock

import pydantic

import quorate.app as q
from quorate.app.model import methods
from quorate.app.model.methods import Method
from quorate.app.model.resources import Resources
from quorate.app.values import annotations, fidelity, shapes, signatures, tuples
from quorate.errors import ConfigError
from simulator.accounts import declare_accounts


def _remembering(function, key_of, keep=lambda result: result):
    results = {}

    def remember(*arguments, **options):
        key = key_of(*arguments), *options.items()
        if key not in results:
            results[key] = keep(function(*arguments, **options))
        return results[key]

    return remember


def _annotation(annotation):
    return (
        annotation if isinstance(annotation, type) else (annotation, repr(annotation))
    )  # unions are equal in any order


def _parameters(parameters, codec):
    return tuple((one.name, _annotation(one.annotation), repr(one.default)) for one in parameters)


_OF_ANNOTATIONS = (
    fidelity.may_change, fidelity.has_untyped_parts, shapes.is_stored_by_name, tuples._is_named_tuple,
)  # fmt: skip
_REMEMBERING = {
    **{function: _remembering(function, _annotation) for function in _OF_ANNOTATIONS},
    annotations.parts: _remembering(annotations.parts, _annotation, list),
    signatures.signature_of: _remembering(signatures.signature_of, _parameters),
    methods._type_hints: _remembering(methods._type_hints, lambda function, names: (function, *names)),
}


def take():
    """Take the shortcuts, and return the stack that undoes them."""
    stack = contextlib.ExitStack()
    stack.enter_context(unittest.mock.patch.object(Method, "check_types", return_value=None))  # it only warns
    for module in [module for name, module in sys.modules.items() if name.startswith("quorate.app.")]:
        for function, remembering in _REMEMBERING.items():
            if vars(module).get(function.__name__) is function:
                stack.callback(setattr, module, function.__name__, function)
                setattr(module, function.__name__, remembering)
    return stack


@functools.cache
def warm_up():
    pydantic.create_model("Warm", token=(str, ...))  # the first model looks for plugins in all installed packages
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
