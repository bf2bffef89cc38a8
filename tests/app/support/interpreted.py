"""Runs the compiled modules of ``workflows/`` from their Python source, so that a test can edit or patch them."""

import contextlib
import functools
import importlib
import importlib.util
import sys
from pathlib import Path
from unittest import mock

import quorate.app.tasks.engine  # noqa: F401  # loads them
from quorate.app.model import resources

PACKAGE = "quorate.app.workflows."
EXECUTOR = "quorate.app.tasks.execution.executor"
"""It is copied too, because it has a subclass of a compiled class."""


class _SourceFinder:
    def __init__(self, sources):
        self.sources = sources

    def find_spec(self, name, path=None, target=None):
        return importlib.util.spec_from_file_location(name, self.sources[name]) if name in self.sources else None


def _is_compiled(module):
    """A source tree that has not been built has only the declarations."""
    return not module.__file__.endswith(".py") or Path(module.__file__).with_suffix(".pxd").exists()


def _split(name):
    package, _, attribute = name.rpartition(".")
    return sys.modules[package], attribute


@functools.cache
def _copies():
    """Return each module with its interpreted copy. All of the machine is copied, because it fills one table."""
    originals = {
        name: module
        for name, module in sys.modules.items()
        if name.startswith((PACKAGE + "machine.", EXECUTOR)) or (name.startswith(PACKAGE) and _is_compiled(module))
    }
    sources = {name: Path(module.__file__).with_name(f"{_split(name)[1]}.py") for name, module in originals.items()}
    for name in originals:
        del sys.modules[name]
        delattr(*_split(name))
    try:
        with mock.patch.object(sys, "meta_path", [_SourceFinder(sources), *sys.meta_path]):
            return {module: importlib.import_module(name) for name, module in originals.items()}
    finally:
        for name, module in originals.items():
            sys.modules[name] = module
            setattr(*_split(name), module)


@functools.cache
def _swaps():
    """Return each namespace and name by which other modules know such a module or its members, with the copy."""
    copies = _copies()
    by_id = {id(module): copy for module, copy in copies.items()}
    for module, copy in copies.items():
        for name, member in vars(copy).items():
            if getattr(member, "__module__", None) in {one.__name__ for one in copies} and name in vars(module):
                by_id[id(vars(module)[name])] = member
    others = [one for name, one in sys.modules.items() if name.startswith("quorate.") and one not in copies]
    swaps = [(vars(one), name, by_id[id(old)]) for one in others for name, old in vars(one).items() if id(old) in by_id]
    return swaps + [(sys.modules, module.__name__, copy) for module, copy in copies.items()]


@contextlib.contextmanager
def interpreted():
    """Let the workers that start during a block use the copies. A test finds them by importing inside the block."""
    before = [(namespace, name, namespace[name]) for namespace, name, _ in _swaps()]
    try:
        for namespace, name, copy in _swaps():
            namespace[name] = copy
        resources._attributes_of_base.cache_clear()  # it names the class of the engine
        yield
    finally:
        for namespace, name, original in before:
            namespace[name] = original
        resources._attributes_of_base.cache_clear()
