"""The examples in the docstrings of all installed modules work, including those of compiled modules."""

from __future__ import annotations

import ast
import asyncio
import doctest
import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from types import CodeType, ModuleType
from typing import Any

import pytest

import quorate

FLAGS = doctest.NORMALIZE_WHITESPACE | doctest.ELLIPSIS
MODULES = ["quorate", *sorted(module.name for module in pkgutil.walk_packages(quorate.__path__, "quorate."))]
MODULES.remove("quorate.app.django.models")  # only a project of Django can import it


def docstrings(module: ModuleType) -> Iterator[tuple[str, str]]:
    """Yield the docstrings with examples of everything that a module defines.

    doctest.DocTestFinder ignores the functions and methods of compiled modules.
    """
    seen: set[int] = set()

    def walk(name: str, thing: object) -> Iterator[tuple[str, str]]:
        if id(thing) in seen:
            return
        seen.add(id(thing))
        text = getattr(thing, "__doc__", None)
        if isinstance(text, str) and ">>>" in text:
            yield name, text
        if isinstance(thing, type):
            for member, value in vars(thing).items():
                if not isinstance(value, (str, bytes, int, float, tuple, type(None))):
                    yield from walk(f"{name}.{member}", getattr(value, "__func__", value))

    yield module.__name__, module.__doc__ or ""
    for member, value in vars(module).items():
        # A function of a compiled module may have no __module__. It counts as defined there.
        if callable(value) and getattr(value, "__module__", None) in (module.__name__, None):
            yield from walk(f"{module.__name__}.{member}", value)


@pytest.fixture
def awaiting(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Allow `await` in examples, as the REPL of `python -m asyncio` does."""
    loop = asyncio.new_event_loop()

    def execute(code: CodeType, names: dict[str, Any]) -> None:
        result = eval(code, names)
        if inspect.iscoroutine(result):
            loop.run_until_complete(result)

    monkeypatch.setattr(doctest, "exec", execute, raising=False)
    yield
    loop.run_until_complete(loop.shutdown_default_executor())
    loop.close()


@pytest.mark.parametrize("name", MODULES)
def test_examples_in_docstrings_work(name: str, awaiting: None) -> None:
    module = importlib.import_module(name)
    parser = doctest.DocTestParser()
    runner = doctest.DocTestRunner(optionflags=FLAGS)
    report: list[str] = []
    for place, text in docstrings(module):
        example = parser.get_doctest(text, {**vars(module), "__name__": "__main__"}, place, module.__file__, 0)
        runner.run(example, compileflags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, out=report.append)
    assert not report, "\n".join(report)


def test_docstrings_of_methods_are_included() -> None:
    example = type("Example", (), {"__module__": "example", "__doc__": ">>> 1", "method": lambda self: None})
    example.method.__doc__ = ">>> 2"  # type: ignore[attr-defined]
    module = ModuleType("example", "top")
    module.Example = example  # type: ignore[attr-defined]
    assert [name for name, _ in docstrings(module)] == ["example", "example.Example", "example.Example.method"]
