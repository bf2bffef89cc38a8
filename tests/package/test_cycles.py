"""No source files import each other in a cycle, not even inside functions or for annotations."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
SOURCE = REPOSITORY / "src"
CYTHON_IMPORT = re.compile(r"^ *(?:from (\.*)([\w.]*) c?import (\([^)]*\)|.*)|c?import ([\w.]+))", re.MULTILINE)
DOCSTRING = re.compile(r'""".*?"""', re.DOTALL)


def imports_in(path: Path) -> Iterator[tuple[int, str, list[str]]]:
    """Yield the leading dots, the module and the names of each import statement in a file."""
    text = path.read_text(encoding="utf-8")
    if path.suffix != ".py":
        for dots, module, names, plain in CYTHON_IMPORT.findall(DOCSTRING.sub("", text)):
            yield len(dots), module or plain, re.findall(r"\w+", re.sub(r" as \w+", "", names))
        for included in re.findall(r'^include "(.+)"', text, re.MULTILINE):
            yield from imports_in(path.parent / included)
        return
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.ImportFrom):
            yield node.level, node.module or "", [alias.name for alias in node.names]
        elif isinstance(node, ast.Import):
            yield from ((0, alias.name, []) for alias in node.names)


def import_graph(folder: Path) -> dict[str, set[str]]:
    """Return the modules of a top-level folder, each with those that it imports."""
    paths = [path for path in folder.rglob("*.p*") if path.suffix in (".py", ".pyx", ".pxd")]
    parts = {path: path.relative_to(folder.parent).with_suffix("").parts for path in paths}
    names = {path: ".".join(parts[path]).removesuffix(".__init__") for path in paths}
    graph: dict[str, set[str]] = {name: set() for name in names.values()}
    for path in paths:
        for dots, module, imported in imports_in(path):
            # A script also finds the modules beside it, and those of the top-level folder.
            is_script = not (path.parent / "__init__.py").exists() or not (folder / "__init__.py").exists()
            bases = [parts[path][:-dots]] if dots else [(), parts[path][:-1], parts[path][:1]] if is_script else [()]
            for base in bases:
                absolute = ".".join([*base, *filter(None, [module])])
                candidates = [f"{absolute}.{name}" for name in imported] or [absolute]
                graph[names[path]] |= {name if name in graph else absolute for name in candidates}
    return {name: (imported & graph.keys()) - {name} for name, imported in graph.items()}


def find_cycle(folder: Path) -> list[str]:
    try:
        TopologicalSorter(import_graph(folder)).prepare()
    except CycleError as error:
        return error.args[1]
    return []


@pytest.mark.parametrize("folder", ["src/quorate", "bench"])
def test_modules_have_no_import_cycle(folder: str) -> None:
    assert find_cycle(REPOSITORY / folder) == []


def test_folders_of_the_framework_use_only_those_below_them() -> None:
    folders = ["common", "core", "values", "model", "tunnel", "transport", "state", "stores", "placement", "calling"]
    folders += ["stats", "runtime", "delivery", "cleanup", "indexes", "health", "limits", "jobs", "workflows"]
    folders += ["tasks", "door", "history", "database", "schedules", "admin"]

    def level(module: str) -> int:
        folder = module.removeprefix("quorate.app.").partition(".")[0]
        return folders.index(folder) if folder in folders else len(folders)

    upward = [
        (name, other)
        for name, imported in import_graph(SOURCE / "quorate").items()
        for other in imported
        if name.startswith("quorate.app") and other.startswith("quorate.app") and level(other) > level(name)
    ]
    assert upward == []


def test_core_imports_nothing_above_it_even_in_its_stub() -> None:
    paths = [path for path in (SOURCE / "quorate/app/core").rglob("*") if path.suffix in (".py", ".pyi", ".pyx")]
    imported = {f"{module}.{name}" for path in paths for _, module, names in imports_in(path) for name in names or [""]}
    assert "quorate.app.common.durations.Duration" in imported, "only the stub imports this name"
    assert {name for name in imported if re.match(r"quorate\.app\.(?!(core|common)\b)", name)} == set()


@pytest.mark.parametrize(
    "closing_import",
    [
        "import package.a",
        "from . import a",
        "from a import A",
        "if TYPE_CHECKING:\n    from package import a",
        "def later():\n    from package.a import A",
    ],
)
def test_import_cycle_is_detected(tmp_path: Path, closing_import: str) -> None:
    package = tmp_path / "package"
    package.mkdir()
    (package / "a.pyx").write_text('include "part.pxi"\n')
    (package / "part.pxi").write_text("from package.b cimport B\n")
    (package / "b.py").write_text('"""\nimport package.a\n"""\n')
    assert find_cycle(package) == []
    (package / "b.py").write_text(closing_import)
    assert set(find_cycle(package)) == {"package.a", "package.b"}


def test_no_two_classes_of_the_framework_share_a_name() -> None:
    sources = (
        path.read_text(encoding="utf-8")
        for path in (SOURCE / "quorate/app").rglob("*.p[xy]*")
        if path.suffix in (".py", ".pxi")
    )
    names = [name for text in sources for name in re.findall(r"^(?:cdef )?class ([A-Z]\w*)", text, re.MULTILINE)]
    assert {name for name in names if names.count(name) > 1} == set()
