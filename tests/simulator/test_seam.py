"""``seam.install`` replaces every clock and every source of randomness that ``quorate.app`` uses."""

import ast
from pathlib import Path

import quorate.app

ROOT = Path(quorate.app.__file__).parent
REPLACED = {"time.monotonic", "time.perf_counter", "time.time", "os.urandom"}
UNREPLACED_MODULES = ("random", "secrets")
UNREPLACED_NAMES = ("uuid1", "uuid4", "utcnow", "today", "getrandom")
HARMLESS = {
    "door/enqueued.py: time.time_ns",  # no story has the data of an earlier release
    "stores/postgres/store.py: time.time_ns",  # never runs in a simulation: database.py replaces this store
}


def find_sources(tree):
    """Yield the clocks and random sources in a module that ``seam.install`` would not replace."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in UNREPLACED_MODULES)
        elif isinstance(node, ast.ImportFrom):
            names = (f"{node.module}.{alias.name}" for alias in node.names)
            yield from (name for name in names if name in REPLACED or node.module in ("time", *UNREPLACED_MODULES))
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            name = ast.unparse(node.func)
            is_other_clock = name.startswith(("time.time_", "time.monotonic_", "time.perf_counter_", "time.clock_"))
            if is_other_clock or name.endswith("datetime.now") or node.func.attr in UNREPLACED_NAMES:
                yield name


def test_clocks_and_random_numbers_come_through_the_seam():
    unreplaced_sources = {
        f"{path.relative_to(ROOT)}: {name}"
        for path in ROOT.rglob("*.py")
        for name in find_sources(ast.parse(path.read_text(encoding="utf-8")))
    }
    assert unreplaced_sources == HARMLESS


def test_other_sources_are_recognized():
    source = "import random\nfrom os import urandom\ntime.time_ns(), time.time(), datetime.now(), uuid.uuid4()"
    assert set(find_sources(ast.parse(source))) == {
        "random",
        "os.urandom",
        "time.time_ns",
        "datetime.now",
        "uuid.uuid4",
    }
