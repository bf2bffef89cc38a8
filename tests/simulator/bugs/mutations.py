"""Reintroduces a bug in the running process, to show that a test finds it. ``old_bugs.py`` has the catalog.

A mutation edits the source of a module in memory, and replaces the code objects of the edited functions. Every
reference to such a function sees the change, even one that a decorator or the compiled core holds. A call in progress
keeps its old code, and so does a nested function that already exists. Declaring an app creates nested functions, so
apply a mutation before you declare the app. While a mutation is applied, the compiled modules of ``workflows/`` run
from their Python source.
"""

import ast
import contextlib
import functools
import importlib
import inspect
from pathlib import Path
from types import CodeType
from typing import NamedTuple

from app.support.interpreted import interpreted


class Edit(NamedTuple):
    """A replacement inside a function. The text ``old`` has to occur exactly once in the module."""

    module: str
    old: str
    new: str


class Mutation(NamedTuple):
    """A bug, and the ``edits`` that introduce it. ``commit`` is the git commit of its fix, or empty if it is invented.

    If there are no ``edits``, then ``needs`` says why the bug cannot be put back.
    """

    name: str
    symptom: str
    """What a user would see."""
    commit: str
    edits: tuple[Edit, ...]
    test: str = ""
    """The pytest node id of an ordinary test that fails with the bug."""
    needs: str = ""
    """Empty if the simulator can detect the bug. Otherwise, the setup or observation that the simulator lacks."""


class MutationError(Exception):
    """A mutation's edits cannot be applied to the current source."""


@contextlib.contextmanager
def applied(mutation):
    """Apply a mutation during a ``with`` block. If an edit fails, raise MutationError and change nothing."""
    if not mutation.edits:
        raise MutationError(f"{mutation.name} has no edits: {mutation.needs}")
    with interpreted(), contextlib.ExitStack() as stack:
        swaps = []
        for module in dict.fromkeys(edit.module for edit in mutation.edits):
            swaps += _compile_edits(module, tuple(edit for edit in mutation.edits if edit.module == module))
        for function, code in swaps:
            stack.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = code
        yield


@functools.cache
def _compile_edits(module_name, edits):
    """Return a pair of the function and its new code object for each function that ``edits`` change in the module."""
    module, error_prefix = importlib.import_module(module_name), f"cannot edit {module_name}"
    source = edited_source = Path(module.__file__).read_text(encoding="utf-8")
    for edit in edits:
        if (count := edited_source.count(edit.old)) != 1:
            raise MutationError(f"{error_prefix}: {edit.old!r} occurs {count} times: choose a text that occurs once")
        edited_source = edited_source.replace(edit.old, edit.new)
    old_tree, new_tree = ast.parse(source), ast.parse(edited_source)
    new_codes = dict(_walk_code_objects(compile(new_tree, module.__file__, "exec", dont_inherit=True)))
    changed_functions = []
    for (path, old), (_, new) in zip(_walk_functions(old_tree), _walk_functions(new_tree), strict=False):
        if ast.dump(old) != ast.dump(new):
            changed_functions.append((path, _first_line(old), _first_line(new)))
            old.body, old.args.vararg = new.body, new.args.vararg
    # Only code objects are swapped, so a constant, a default or a decorator would keep its old value.
    if ast.dump(old_tree) != ast.dump(new_tree):
        raise MutationError(f"{error_prefix}: an edit is outside of the body of a function: edit the code that uses it")
    swaps = []
    for path, old_line, new_line in changed_functions:
        if (function := _find_function(module, path, old_line)) is None:
            raise MutationError(
                f"{error_prefix}: {'.'.join(path)} is not the function in the file: start a new process"
            )
        swaps.append((function, new_codes[path[-1], new_line]))
    return swaps


def _walk_functions(node, path=()):
    """Yield the functions and methods of a syntax tree with their paths, but not the functions inside of them."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef)):
            yield (*path, child.name), child
        else:
            yield from _walk_functions(child, (*path, child.name) if isinstance(child, ast.ClassDef) else path)


def _walk_code_objects(code):
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield (constant.co_name, constant.co_firstlineno), constant
            yield from _walk_code_objects(constant)


def _first_line(node):
    return min(part.lineno for part in (node, *node.decorator_list))


def _find_function(module, path, line):
    """Return the undecorated function at ``path``. ``line`` distinguishes a property's setter from its getter."""
    member = inspect.getattr_static(functools.reduce(getattr, path[:-1], module), path[-1], None)
    for candidate in (member, *(getattr(member, name, None) for name in ("fget", "fset", "func"))):
        function = inspect.unwrap(candidate)
        if inspect.isfunction(function) and function.__code__.co_firstlineno == line:
            return function
    return None
