"""The benchmarks import without tricks, and each documented command exists."""

import ast
import graphlib
import os
import re
import subprocess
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


def test_documented_scripts_exist():
    pages = [TREE / "README.md", BENCH / "README.md", *(TREE / "docs").rglob("*.md")]
    scripts = {
        name for page in pages for name in re.findall(r"(?:python|pytest) (bench/\S+\.py)", page.read_text("utf-8"))
    }
    assert "bench/peers/run.py" in scripts
    assert [script for script in scripts if not (TREE / script).exists()] == []


@pytest.mark.slow
def test_every_command_finds_its_main_function():
    for package in ("asyncpg", "httpx"):
        pytest.importorskip(package)
    commands = [file.stem for file in BENCH.glob("*.py") if not file.name.startswith("test_")]
    code = "; ".join(f"from {command} import main" for command in commands)
    paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
    result = subprocess.run([sys.executable, "-c", code], cwd=BENCH, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_invariant_benchmark_finds_the_check_that_it_removes():
    script = ast.parse((BENCH / "internals" / "raft_invariants.py").read_text(encoding="utf-8"))
    (check,) = (
        node.value.value for node in script.body if isinstance(node, ast.Assign) and node.targets[0].id == "CHECK"
    )
    assert (TREE / "src" / "quorate" / "raft" / "step.pxi").read_text(encoding="utf-8").count(check) == 1
