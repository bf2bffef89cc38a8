"""Packages are layers: no package imports from a higher layer, and `ring` and `raft` do not import each other."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src" / "quorate"

LAYERS = [
    {
        "_csrc",
        "_posix",
        "_process",
        "errors",
        "limits",
        "version",
        "config",
        "_cached",
        "_durations",
        "_nesting",
        "_paths",
        "_spaces",
        "_switches",
        "_text",
        "_untraced",
    },
    {"ring", "raft"},
    {"storage"},
    {"store"},
    {"engine"},
    {"node", "values"},
    {"client"},
    {"postgres"},
    {"backends"},
    {"recipes"},
    {"mapping"},
    {"replicated"},
    {"services"},
    {"api", "aio", "compat", "__init__"},
    {"app"},
    {"console"},
    {"cli", "__main__"},
]
LAYER = {package: number for number, packages in enumerate(LAYERS) for package in packages}
DJANGO_COMMANDS = Path("app/django/management/commands")
"""These belong to the command line, but Django looks for them only in this folder."""
NOT_FOR_RAFT = {"storage", "engine", "node", "client", "store"}

CYTHON_IMPORT = re.compile(
    r"^(\s*)(?:from\s+(quorate[\w.]*|\.[\w.]*)\s+c?import\s+(\(?[\w ,*]*)|c?import\s+(quorate[\w.]*))", re.M
)


def package_of(module: str) -> str:
    """Return the package of a dotted name below ``quorate``, or ``__init__`` for ``quorate`` itself."""
    parts = module.split(".")
    return parts[1] if len(parts) > 1 else "__init__"


def absolute(package: str, name: str) -> str:
    dots = len(name) - len(name.lstrip("."))
    if not dots:
        return name
    base = package.split(".")[: len(package.split(".")) - dots + 1]
    return ".".join([*base, name.lstrip(".")]).rstrip(".")


def imports_of(path: Path) -> list[tuple[str, bool]]:
    """Return the imported modules of ``quorate``, and whether each is imported outside of functions."""
    package = ".".join(("quorate", *path.relative_to(SOURCE).parts[:-1]))
    text = path.read_text(encoding="utf-8")
    results: list[tuple[str, bool]] = []

    def add(module: str, names: list[str], top: bool) -> None:
        module = absolute(package, module)
        if module == "quorate":
            for name in names:
                is_module = (SOURCE / name).is_dir() or (SOURCE / f"{name}.py").exists()
                results.append((f"quorate.{name}" if name and is_module else module, top))
        elif module.startswith("quorate."):
            results.append((module, top))

    if path.suffix == ".py":
        tree = ast.parse(text)
        at_top = {id(node) for node in tree.body}
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom):
                add("." * node.level + (node.module or ""), [alias.name for alias in node.names], id(node) in at_top)
            elif isinstance(node, ast.Import):
                for alias in node.names:
                    add(alias.name, [""], id(node) in at_top)
    else:
        for indent, module, names, plain in CYTHON_IMPORT.findall(text):
            add(plain or module, [name.split(" as ")[0].strip(" (") for name in names.split(",")], not indent)
    return results


FILES = sorted(path for path in SOURCE.rglob("*.p*") if path.suffix in {".py", ".pyx", ".pxi", ".pxd"})


@pytest.mark.parametrize("path", FILES, ids=lambda path: str(path.relative_to(SOURCE)))
def test_modules_import_nothing_from_higher_layers(path: Path) -> None:
    relative = path.relative_to(SOURCE)
    package = relative.parts[0] if len(relative.parts) > 1 else relative.stem
    if package == "testing":
        return
    assert package in LAYER, f"add {package} to LAYERS"
    for module, at_top in imports_of(path):
        other = package_of(module)
        assert not module.startswith("quorate.app.django.management"), f"{relative} imports a command of Django"
        if other == "testing":
            assert package == "cli", f"{relative} imports {module}; only cli may import testing"
            assert not at_top, f"{relative} imports {module} at the top; import testing inside a function"
            continue
        if other == "cli" and relative.parent == DJANGO_COMMANDS:
            continue
        assert LAYER[other] <= LAYER[package], f"{relative} imports {module} from a higher layer"
        if LAYER[other] == LAYER[package] and {package, other} == {"ring", "raft"}:
            pytest.fail(f"{relative} imports {module}; ring and raft must not import each other")
        if package == "raft":
            assert other not in NOT_FOR_RAFT, f"{relative} imports {module}"


def test_upward_import_is_detected(tmp_path: Path) -> None:
    assert absolute("quorate.ring", "..raft") == "quorate.raft"
    assert absolute("quorate.ring", "._ring") == "quorate.ring._ring"
    assert CYTHON_IMPORT.findall("from quorate.raft._log cimport Log\ncimport quorate.store._tree\n") == [
        ("", "quorate.raft._log", "Log", ""),
        ("", "", "", "quorate.store._tree"),
    ]


def test_errors_module_imports_nothing_of_quorate() -> None:
    assert imports_of(SOURCE / "errors.py") == []


def test_csrc_does_not_use_python() -> None:
    for path in (SOURCE.parents[1] / "csrc").rglob("*.[ch]"):
        assert "Python.h" not in path.read_text(encoding="utf-8").replace("no Python.h", ""), path.name
