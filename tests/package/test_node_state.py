"""Each part of a node's state is changed only by the files that `_node.pxd` names beside it."""

import re
from fnmatch import fnmatch
from pathlib import Path

NODE = Path(__file__).parents[2] / "src" / "quorate" / "node"
FILES = list(NODE.rglob("*.pxi"))
PART = re.compile(r"^ +\w+ \*?(\w+) +# (.*\.pxi)$", re.MULTILINE)
ASSIGNMENT = re.compile(r"\bloop\.(\w+)[\w.\[\]]*(?: [-+|]?= |\.(?:push|pop)_\w+\(|\.(?:insert|erase|swap)\()")


def foreign_assignments(name, text):
    declaration = (NODE / "_node.pxd").read_text(encoding="utf-8").partition("cdef cppclass Loop:")[2]
    owners = {part: files.split(", ") for part, files in PART.findall(declaration)}
    return [
        match[0]
        for match in ASSIGNMENT.finditer(text)
        if not any(fnmatch(name, owner) for owner in ["node.pxi", *owners.get(match[1], [])])
    ]


def test_only_owners_assign_to_the_parts_of_the_loop():
    found = {path.name: foreign_assignments(path.name, path.read_text(encoding="utf-8")) for path in FILES}
    assert len(found) == len(FILES)  # the owners are named without their folders
    assert {"loop.pxi", "apply.pxi"} <= found.keys()
    assert {name: assignments for name, assignments in found.items() if assignments} == {}


def test_foreign_assignment_is_detected():
    text = "loop.disk.full = True\nloop.disk.tickets.push_back(ticket)\nif loop.disk.full == full:"
    assert foreign_assignments("disk.pxi", text) == []
    assert foreign_assignments("clients.pxi", text) == ["loop.disk.full = ", "loop.disk.tickets.push_back("]
