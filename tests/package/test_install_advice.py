"""The name quorate on PyPI belongs to another project, so no page, message or extra may install it by that name."""

import re
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
FOLDERS = ("src/quorate", "docs", "examples", "bench", "tools", ".ci", ".github")
BY_NAME = re.compile(
    r"""quorate\[
    | \b(?:(?:pip[3x]?|tool|conda)\s+install | (?:uv|poetry|pdm)\s+add | pipx\s+run | uvx)
      (?:[ ]+[^\s&;|`]+)*? [ ]+['"]? quorate (?![\w/-] | \.\w | \s*@)""",
    re.VERBOSE,
)


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("Install `quorate[app]`", True),
        ("(pip install quorate)", True),
        ("pip install -U rich 'quorate>=0.2'", True),
        ("Run uv add quorate.", True),
        ("pip install '.[app]' && quorate up", False),
        ("pip install quorate-*.whl", False),
        ("pip install 'quorate @ git+file:///srv/quorate'", False),
    ],
)
def test_install_by_name_is_recognized(text, is_by_name):
    assert bool(BY_NAME.search(text)) == is_by_name


def test_nothing_installs_quorate_by_name():
    paths = [*TREE.iterdir(), *(path for folder in FOLDERS for path in (TREE / folder).rglob("*"))]
    advice = [
        f"{path.relative_to(TREE)}: {match[0]}"
        for path in paths
        if path.is_file() and path.suffix not in (".so", ".pyc", ".cpp", ".log") and "_build" not in path.parts
        for match in BY_NAME.finditer(path.read_text(encoding="utf-8", errors="replace"))
    ]
    assert advice == []


def test_readme_warns_of_the_package_on_pypi():
    assert "`quorate` on PyPI is an unrelated project" in (TREE / "README.md").read_text(encoding="utf-8")
