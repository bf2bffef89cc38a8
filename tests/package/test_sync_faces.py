"""The generated classes for threads match the asyncio classes."""

from __future__ import annotations

from pathlib import Path

import pytest

from sync_faces import PACKAGE, SOURCES, for_threads, generated, twin_of


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_generated_classes_are_up_to_date(path: Path) -> None:
    pytest.importorskip("ruff")  # which formats them
    assert twin_of(path).read_text(encoding="utf-8") == generated(path), "run: python tools/sync_faces.py"


def test_call_with_an_awaited_argument_keeps_its_brackets() -> None:
    assert for_threads("len(await read()) + (await read()).size") == "len(read()) + read().size"


def test_every_generated_file_has_a_source() -> None:
    files = {path for path in PACKAGE.glob("*/_sync/*.py") if path.name != "__init__.py"}
    assert files <= {twin_of(source) for source in SOURCES}
