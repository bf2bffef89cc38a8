"""The benchmarks import without tricks."""

import ast
import graphlib
import importlib.metadata
import sys
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
BENCH = TREE / "bench"
MODULES = {
    ".".join(file.relative_to(BENCH).with_suffix("").parts).removesuffix(".__init__"): file
    for file in BENCH.rglob("*.py")
}
pytestmark = pytest.mark.skipif(not BENCH.exists(), reason="bench/ is not here")


def imports(file):
    """Return the modules that a file imports anywhere, including functions and TYPE_CHECKING blocks."""
    names = set()
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            qualified = (f"{node.module}.{alias.name}" for alias in node.names)
            names.update(name if name in MODULES else node.module for name in qualified)
    return names


def test_imports_have_no_cycles():
    graph = {module: imports(file) & MODULES.keys() for module, file in MODULES.items()}
    assert set(graphlib.TopologicalSorter(graph).static_order()) == set(MODULES)


def test_no_benchmark_changes_the_path_or_imports_tests():
    tests = {"tests", *(path.stem for path in (TREE / "tests").iterdir())} - MODULES.keys()
    assert [module for module, file in MODULES.items() if "sys.path" in file.read_text(encoding="utf-8")] == []
    assert [name for file in MODULES.values() for name in imports(file) if name.partition(".")[0] in tests] == []


def test_no_benchmark_shadows_a_library():
    libraries = sys.stdlib_module_names | importlib.metadata.packages_distributions().keys()
    # Python looks for imports in the folder of a script first.
    folders = {file.parent for file in MODULES.values() if '"__main__"' in file.read_text(encoding="utf-8")}
    folders -= {BENCH / "peers" / name for name in ("durable", "harness", "queues")}  # their workers start with -m
    names = {
        file.relative_to(folder).parts[0].removesuffix(".py") for folder in folders for file in folder.rglob("*.py")
    }
    assert {name for name in names & libraries if not name.startswith("__")} == set()
