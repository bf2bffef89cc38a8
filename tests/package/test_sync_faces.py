"""The generated classes for threads match the asyncio classes."""

from __future__ import annotations

from pathlib import Path

import pytest

from sync_faces import SOURCES, generated


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_generated_classes_are_up_to_date(path: Path) -> None:
    pytest.importorskip("ruff")  # which formats them
    assert path.read_text(encoding="utf-8") == generated(path), "run: python tools/sync_faces.py"
