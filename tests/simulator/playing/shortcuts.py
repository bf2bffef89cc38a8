"""Caches a starting worker's analysis of type annotations. Uncached, it would take half of each simulation's time.

The caches do not change what a worker does. The parent process fills them, and its child processes inherit them.
"""

import contextlib
import functools
import sys
import unittest.mock

import pydantic

import quorate.app as q
from quorate.app.model import function_types
from quorate.app.model.resources import Resources
from quorate.app.values import shapes, signatures, tuples
from quorate.errors import ConfigError
from quorate.values import annotations, fidelity
from simulator.stories.accounts import declare_accounts


def _memoize(function, key_of, convert=lambda result: result):
    """Return ``function`` with a cache. ``key_of(*arguments)`` is the key, and ``convert(result)`` the cached value."""
    results = {}

    def memoized(*arguments, **options):
        key = key_of(*arguments), *options.items()
        if key not in results:
            results[key] = convert(function(*arguments, **options))
        return results[key]

    return memoized


def _annotation_key(annotation):
    # Two unions with the same members in a different order compare equal. The repr in the key tells them apart.
    return annotation if isinstance(annotation, type) else (annotation, repr(annotation))


def _parameters_key(parameters, codec):
    return tuple(
        (parameter.name, _annotation_key(parameter.annotation), repr(parameter.default)) for parameter in parameters
    )


_FUNCTIONS_OF_AN_ANNOTATION = (
    fidelity.may_change, fidelity.has_untyped_parts, shapes.is_comparable_without_shape, tuples._is_named_tuple,
)  # fmt: skip
_MEMOIZED = {
    **{function: _memoize(function, _annotation_key) for function in _FUNCTIONS_OF_AN_ANNOTATION},
    annotations.parts: _memoize(annotations.parts, _annotation_key, list),
    signatures.signature_of: _memoize(signatures.signature_of, _parameters_key),
    function_types._type_hints: _memoize(function_types._type_hints, lambda function, names: (function, *names)),
}


def install_caches():
    """Install the caching functions, and return an ExitStack that restores the originals."""
    stack = contextlib.ExitStack()
    stack.enter_context(unittest.mock.patch.object(function_types.FunctionTypes, "check"))  # it only warns
    for module in [module for name, module in sys.modules.items() if name.startswith("quorate.app.")]:
        for function, memoized in _MEMOIZED.items():
            if vars(module).get(function.__name__) is function:
                stack.callback(setattr, module, function.__name__, function)
                setattr(module, function.__name__, memoized)
    return stack


@functools.cache
def warm_up():
    """Fill the caches in the parent process, by declaring a small app."""
    # pydantic searches all installed packages for plugins when its first model is created.
    pydantic.create_model("Warm", token=(str, ...))
    app = q.App("warm")
    declare_accounts(None, {}, app, str)
    app.limit("limit", concurrency=1)

    @app.workflow
    class Flow(q.Workflow[str, str]):
        async def run(self, input):
            return input

    with install_caches():
        for definition in app.definitions.values():
            list(definition.methods.values())
            # ConfigError is expected for Quorate's own components, which need resources that only a worker provides.
            with contextlib.suppress(ConfigError):
                Resources().for_component(definition.cls)
