"""No source files import each other in a cycle."""

from __future__ import annotations

import re
import textwrap
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src"
IMPORT = re.compile(r"^(?:from (\.*)([\w.]*) c?import (\([^)]*\)|.*)|c?import ([\w.]+))", re.MULTILINE)
TYPE_IMPORTS = re.compile(r"^if TYPE_CHECKING:.*\n((?: +.*\n|\n)+)", re.MULTILINE)
WITHOUT_TYPE_CYCLES = (
    "api",
    "app",
    "cli",
    "client",
    "engine",
    "mapping",
    "node",
    "raft",
    "recipes",
    "services",
    "storage",
    "store",
    "testing/simulation",
    "testing/torture",
)
"""Packages in which even annotations cause no cycle."""


def module_name(path: Path) -> str:
    return ".".join(path.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__")


def import_graph(folder: Path, *, with_types: bool) -> dict[str, set[str]]:
    """Return the modules of a folder, each with those that are imported when it is loaded."""
    paths = [path for path in folder.rglob("*.p*") if path.suffix in (".py", ".pyx", ".pxd")]
    graph: dict[str, set[str]] = {module_name(path): set() for path in paths}
    for path in paths:
        text = path.read_text(encoding="utf-8")
        if with_types:
            text += "\n".join(textwrap.dedent(block) for block in TYPE_IMPORTS.findall(text))
        for dots, module, names, plain in IMPORT.findall(text):
            parents = path.relative_to(SOURCE).parts[: -len(dots)] if dots else ()
            module = ".".join([*parents, *filter(None, [module or plain])])
            submodules = {f"{module}.{name}" for name in re.findall(r"\w+", names)} & graph.keys()
            graph[module_name(path)] |= submodules or {module}
    return {name: (imported & graph.keys()) - {name} for name, imported in graph.items()}


def find_cycle(folder: Path, *, with_types: bool) -> list[str]:
    try:
        TopologicalSorter(import_graph(folder, with_types=with_types)).prepare()
    except CycleError as error:
        return error.args[1]
    return []


def test_modules_have_no_import_cycle() -> None:
    assert find_cycle(SOURCE / "quorate", with_types=False) == []


@pytest.mark.parametrize("package", WITHOUT_TYPE_CYCLES)
def test_annotations_need_no_import_cycle(package: str) -> None:
    assert find_cycle(SOURCE / "quorate" / package, with_types=True) == []


def test_folders_of_the_framework_use_only_those_below_them() -> None:
    folders = ["model", "transport", "state", "placement", "calling", "hosting", "jobs", "admin"]

    def level(module: str) -> int:
        folder = module.removeprefix("quorate.app.").partition(".")[0]
        return folders.index(folder) if folder in folders else len(folders)

    graph = import_graph(SOURCE / "quorate" / "app", with_types=True)
    assert [(name, other) for name, imported in graph.items() for other in imported if level(other) > level(name)] == []


def test_import_cycle_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "SOURCE", tmp_path)
    (tmp_path / "quorate").mkdir()
    (tmp_path / "quorate" / "a.pyx").write_text("from quorate.b cimport B\n")
    (tmp_path / "quorate" / "b.py").write_text("if TYPE_CHECKING:\n    from quorate import a\n")
    assert find_cycle(tmp_path, with_types=False) == []
    assert set(find_cycle(tmp_path, with_types=True)) == {"quorate.a", "quorate.b"}
