"""The API pages do not show the methods with which Quorate builds and converts its records."""

from __future__ import annotations

import dataclasses
import inspect
import pkgutil
import re
from pathlib import Path

import msgspec

REFERENCE = Path(__file__).parents[2] / "docs/reference"
WITHOUT_OPTIONS = re.compile(r"^\.\. autoclass:: (quorate\.app\.\S+)\n(?!   :)", re.M)
"""Sphinx shows each public member of such a class that has a docstring without ``:meta private:``."""


def shown_methods(cls: type) -> list[str]:
    members = {name: getattr(cls, name) for name in vars(cls) if not name.startswith("_")}
    texts = {name: inspect.getdoc(member) for name, member in members.items() if inspect.isroutine(member)}
    return [f"{cls.__name__}.{name}" for name, text in texts.items() if text and ":meta private:" not in text]


def test_records_of_an_app_show_no_methods() -> None:
    pages = "".join(path.read_text(encoding="utf-8") for path in REFERENCE.glob("*.md"))
    classes = map(pkgutil.resolve_name, WITHOUT_OPTIONS.findall(pages))
    records = [cls for cls in classes if issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls)]
    assert {"WorkflowStatus", "Retry"} <= {cls.__name__ for cls in records}
    assert [method for cls in records for method in shown_methods(cls)] == []
