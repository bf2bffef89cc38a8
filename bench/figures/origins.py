"""Where a figure comes from. All published pages share one machine, and each names a commit without changes."""

from __future__ import annotations

import re

from common.output import current_commit, machine
from quorate import __version__

SECTION = re.compile(r"^## `python -m bench .*`\n\n(.*)", re.M)
ORIGIN = re.compile(
    r"Quorate \S+ at commit (?P<commit>\S+): (?P<hardware>.+, \d+ cores), .*?(?P<python>Python 3\S+ \(.*?\))"
)
"""The disk's sync time, Python's speed and the load are left out, because they differ in every run."""
CLEAN_COMMIT = re.compile(r"[0-9a-f]+")


def describe_origin(load: str | None = None) -> str:
    """Return the line that follows each command on a page."""
    return f"Quorate {__version__} at commit {current_commit()}: {machine(load=load)}"


def machine_of(origin: str) -> str | None:
    """Return the processor, the cores and the Python in such a line. Return None unless it names a clean commit."""
    match = ORIGIN.match(origin)
    return f"{match['hardware']}, {match['python']}" if match and CLEAN_COMMIT.fullmatch(match["commit"]) else None


def machines_of(page: str) -> set[str | None]:
    return {machine_of(origin) for origin in SECTION.findall(page)}
