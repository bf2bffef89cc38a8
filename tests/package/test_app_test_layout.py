"""tests/app mirrors the folders of quorate.app, and keeps its helper modules in support/."""

from __future__ import annotations

from pathlib import Path

TREE = Path(__file__).parents[2]
TESTS = TREE / "tests/app"
MODULES = sorted(path.relative_to(TESTS) for path in TESTS.rglob("*.py"))


def test_each_folder_of_tests_is_named_like_a_folder_of_the_package() -> None:
    packages = {path.parent.name for path in (TREE / "src/quorate/app").glob("*/__init__.py")}
    folders = {module.parts[0] for module in MODULES if len(module.parts) > 1}
    assert folders - packages == {"support"}


def test_helpers_are_in_support_and_tests_are_not() -> None:
    misplaced = [
        str(module)
        for module in MODULES
        if module.name != "conftest.py" and module.name.startswith("test_") == (module.parts[0] == "support")
    ]
    assert not misplaced
