"""The files of the node's module are layers. They share one namespace, so no test of imports can see their order."""

from __future__ import annotations

import itertools
import re
from pathlib import Path

NODE = Path(__file__).parents[2] / "src" / "quorate" / "node"
MODULE = (NODE / "_node.pyx").read_text(encoding="utf-8")
FILES = re.findall(r'^include "(.+)"', MODULE, re.M)

TEXT = re.compile(r'""".*?"""|"(?:[^"\\\n]|\\.)*"|#[^\n]*', re.S)
FUNCTION = re.compile(r"^(?:cp?def|def) [^\n(=:]*?(\w+)\(", re.M)
CONSTANT = re.compile(r"^(?:cdef [^\n(=:]*?| {4})?\b([A-Z][A-Z0-9_]+)(?:\[\w+\])? = ", re.M)


def upward_uses(sources: dict[str, str]) -> dict[str, list[str]]:
    """Return the functions and constants that are used in an earlier file than their own, with those files."""
    code = {file: TEXT.sub("", source) for file, source in sources.items()}
    later = {name: file for file in code for name in FUNCTION.findall(code[file]) + CONSTANT.findall(code[file])}
    uses: dict[str, list[str]] = {}
    for file in code:
        later = {name: home for name, home in later.items() if home != file}
        for name in later.keys() & set(re.findall(r"(?<![.\w])\w+", code[file])):
            uses.setdefault(name, []).append(file)
    return uses


def test_every_file_is_included_once() -> None:
    assert sorted(FILES) == sorted(path.relative_to(NODE).as_posix() for path in NODE.rglob("*.pxi"))
    assert "native/requests/apply.pxi" in FILES


def test_each_folder_is_one_layer() -> None:
    folders = [folder for folder, _ in itertools.groupby(Path(file).parent for file in FILES)]
    assert len(folders) == len(set(folders))


def test_only_the_declared_calls_go_upward() -> None:
    uses = upward_uses({file: (NODE / file).read_text(encoding="utf-8") for file in FILES})
    declared = set(re.findall(r"^# +upward: (\w+)", MODULE, re.M))
    assert {name: files for name, files in uses.items() if name not in declared} == {}
    assert declared == uses.keys()


def test_upward_call_is_detected() -> None:
    low = "cdef int low(Loop *loop):\n    # top() is only mentioned\n    return high(loop) + LIMIT + loop.top\n"
    high = "cdef enum:\n    LIMIT = 3\ncdef inline Peer *high(Loop *loop):\n    low(loop)\ndef top():\n    pass\n"
    assert upward_uses({"low.pxi": low, "high.pxi": high}) == {"high": ["low.pxi"], "LIMIT": ["low.pxi"]}
