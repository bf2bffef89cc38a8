"""The files in the wheel and in the sdist. .ci/run builds them and sets QUORATE_DIST to their directory."""

from __future__ import annotations

import os
import subprocess
import tarfile
import zipfile
from email.message import Message
from email.parser import Parser
from pathlib import Path, PurePosixPath

import pytest

from quorate.version import __version__

TREE = Path(__file__).parents[2]
DIST = os.environ.get("QUORATE_DIST")
pytestmark = pytest.mark.skipif(DIST is None, reason="QUORATE_DIST names no folder with a built wheel and sdist")

ASSETS = (".jinja", ".css", ".js", ".svg")
NOT_SHIPPED = {".gitattributes", ".github"}
"""Files of the repository that do not belong to a release."""


def only(pattern: str) -> Path:
    [match] = Path(DIST or "").glob(pattern)
    return match


@pytest.fixture(scope="module")
def wheel() -> dict[str, bytes]:
    with zipfile.ZipFile(only("quorate-*.whl")) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


@pytest.fixture(scope="module")
def sdist() -> set[str]:
    with tarfile.open(only("quorate-*.tar.gz")) as archive:
        return {str(PurePosixPath(*PurePosixPath(member.name).parts[1:])) for member in archive if member.isfile()}


@pytest.fixture(scope="module")
def metadata(wheel: dict[str, bytes]) -> Message:
    return Parser().parsestr(wheel[f"quorate-{__version__}.dist-info/METADATA"].decode())


def test_wheel_has_every_compiled_module_and_its_stub(wheel: dict[str, bytes]) -> None:
    for source in (TREE / "src").rglob("*.pyx"):
        stem = source.relative_to(TREE / "src").with_suffix("").as_posix()
        suffixes = sorted(PurePosixPath(name).suffix for name in wheel if name.startswith(f"{stem}."))
        assert suffixes == ([] if source.stem == "_session_rig" else [".pyi", ".so"]), stem


def test_wheel_has_every_python_module(wheel: dict[str, bytes]) -> None:
    modules = {path.relative_to(TREE / "src").as_posix() for path in (TREE / "src" / "quorate").rglob("*.py")}
    assert modules == {name for name in wheel if name.endswith(".py")}
    assert "quorate/py.typed" in wheel


def test_wheel_has_the_templates_and_static_files(wheel: dict[str, bytes]) -> None:
    assets = {path.relative_to(TREE / "src").as_posix() for path in (TREE / "src").rglob("*") if path.suffix in ASSETS}
    assert assets == {name for name in wheel if name.endswith(ASSETS)}


def test_wheel_has_no_source_of_compiled_code(wheel: dict[str, bytes]) -> None:
    allowed = {".py", ".pyi", ".so", ".typed", *ASSETS}
    strange = [name for name in wheel if ".dist-info/" not in name and PurePosixPath(name).suffix not in allowed]
    assert strange == []
    assert {name.split("/")[0] for name in wheel} == {"quorate", f"quorate-{__version__}.dist-info"}


def test_licence(wheel: dict[str, bytes], metadata: Message) -> None:
    assert metadata["License-Expression"] == "Apache-2.0"
    assert metadata.get_all("License-File") == ["LICENSE"]
    text = wheel[f"quorate-{__version__}.dist-info/licenses/LICENSE"]
    assert text == (TREE / "LICENSE").read_bytes()
    assert b"Apache License" in text


def test_metadata(wheel: dict[str, bytes], metadata: Message) -> None:
    assert metadata["Name"] == "quorate"
    assert metadata["Version"] == __version__
    assert metadata["Requires-Python"] == ">=3.15"
    assert metadata["Description-Content-Type"] == "text/markdown"
    assert metadata.get_payload().startswith("# Quorate")
    required = {need.split(";")[0] for need in metadata.get_all("Requires-Dist", []) if "extra ==" not in need}
    assert {need.rstrip("0123456789.").rstrip("<>=!~") for need in required} == {
        "click",
        "durationpy",
        "humanize",
        "rich",
        "sortedcontainers",
        "webencodings",
        "xxhash",
    }
    assert {"test", "bench", "docs"} <= set(metadata.get_all("Provides-Extra", []))
    entry_points = wheel[f"quorate-{__version__}.dist-info/entry_points.txt"].decode()
    assert "quorate = quorate.__main__:main" in entry_points


def test_wheel_is_only_for_this_platform(wheel: dict[str, bytes]) -> None:
    assert "Root-Is-Purelib: false" in wheel[f"quorate-{__version__}.dist-info/WHEEL"].decode()


def test_sdist_is_complete(sdist: set[str]) -> None:
    listing = subprocess.run(["git", "ls-files"], cwd=TREE, capture_output=True, text=True, check=False)
    if listing.returncode == 0 and listing.stdout:
        expected = set(listing.stdout.splitlines())
    else:
        generated = {"build", "dist", "__pycache__", ".venv", ".git", "quorate.egg-info"}
        expected = {
            path.relative_to(TREE).as_posix()
            for path in TREE.rglob("*")
            if path.is_file() and not generated & set(path.parts) and path.suffix not in {".so", ".pyc"}
        }
        expected = {name for name in expected if not name.startswith(".") or name in sdist}
    missing = {name for name in expected - sdist if name.split("/")[0] not in NOT_SHIPPED}
    assert missing == set()


def test_sdist_has_no_generated_files(sdist: set[str]) -> None:
    generated = [name for name in sdist if name.endswith((".so", ".o", ".pyc")) or name.startswith(("build/", "dist/"))]
    assert generated == []
    assert not [name for name in sdist if name.startswith("src/quorate/") and name.endswith((".c", ".cpp"))]
