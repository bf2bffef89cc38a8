"""Only `app/core/rules.py` knows the numbers of an app's formats. Other files ask for a rule by its name."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.app.core import rules

SOURCE = Path(__file__).parents[2] / "src" / "quorate"
TABLE = "app/core/rules.py"
OWN_FORMATS = {
    "app/database/relay.py",
    "cli/data/cluster_directory.py",
    "console/objects.py",
    "replicated/storage.py",
}
"""These check the version of a row or file of their own, which does not depend on an app's format."""

FORMAT = re.compile(r"(\w+_)?format")
FIXED_FORMAT = re.compile(r"\d+|(\w+_)?FORMAT|first_format")
TAKE_A_FORMAT = {"Rule", "finalize", "holds_in", "older_workers", "put_finalize_requests", "unmarked"}


@functools.cache
def read_sources() -> dict[str, str]:
    paths = [path for path in SOURCE.rglob("*.p*") if path.suffix in (".py", ".pyx", ".pxi")]
    return {str(path.relative_to(SOURCE)): path.read_text(encoding="utf-8") for path in paths}


def last_word(node: ast.AST) -> str:
    """Return a constant's text, or the last part of a dotted name."""
    return repr(node.value) if isinstance(node, ast.Constant) else getattr(node, "attr", getattr(node, "id", ""))


def find_numbers(text: str) -> Iterator[str]:
    """Yield the expressions that compare a format with a fixed one, or pass a number as a format."""
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Compare):
            sides = [node.left, *node.comparators]
            words = [last_word(item) for side in sides for item in getattr(side, "elts", [side])]
            if any(map(FORMAT.fullmatch, words)) and any(map(FIXED_FORMAT.fullmatch, words)):
                yield ast.unparse(node)
        elif isinstance(node, ast.Call):
            formats = [keyword.value for keyword in node.keywords if keyword.arg == "format"]
            formats += node.args if last_word(node.func) in TAKE_A_FORMAT else []
            if any(last_word(value).isdigit() for value in formats):
                yield ast.unparse(node)


def test_only_the_table_knows_the_numbers_of_formats() -> None:
    may_ask = re.compile("|".join([r"format\b", *TAKE_A_FORMAT]))
    numbers = {
        name: expressions
        for name, text in read_sources().items()
        if name.endswith(".py") and name != TABLE and may_ask.search(text) and (expressions := list(find_numbers(text)))
    }
    assert {name: numbers[name] for name in numbers.keys() - OWN_FORMATS} == {}, f"ask for a rule of {TABLE}"
    assert numbers.keys() == OWN_FORMATS


def test_compiled_core_compares_no_formats() -> None:
    for name, text in read_sources().items():
        if name.startswith("app/") and not name.endswith(".py"):
            assert not re.search(r"format ([<>]=?|[=!]=) | ([<>]=?|[=!]=) [\w.]*format\b", text), name


def test_each_rule_is_used_and_begins_with_a_released_format() -> None:
    table = {name: rule for name, rule in vars(rules).items() if isinstance(rule, rules.Rule)}
    others = "".join(text for name, text in read_sources().items() if name != TABLE)
    assert table.keys() - set(re.findall(r"rules\.(\w+)", others)) == set()
    for rule in table.values():
        formats = [format for format in (0, *rules.RELEASES) if rule.holds_in(format)]
        assert (formats[0], formats[-1]) == (rule.first_format, rules.NEWEST_FORMAT)


@pytest.mark.parametrize(
    "expression",
    [
        "worker.format >= 3",
        "5 > table.finalized_format",
        "format in (4, 5)",
        "format < TASKS_FORMAT",
        "format > rules.QUEUES.first_format",
        "table.older_workers(7)",
        "write_archive(path, format=3)",
        "rules.Rule(8)",
    ],
)
def test_number_of_a_format_is_detected(expression: str) -> None:
    assert list(find_numbers(expression)) == [expression]
