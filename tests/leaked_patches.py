"""Fail a file of tests if it leaves a constant, function or class of Quorate replaced.

Such a leak changes the later tests in the same process. With pytest-xdist, those differ from run to run, so the failure
would be rare and far from its cause. Two ``MonkeyPatch`` objects leak a value if both replace the same name and the
earlier patch is undone first.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest


def fixed_globals() -> dict[tuple[str, str], object]:
    """Return the constants, functions and classes of Quorate's imported modules, by module and name."""
    return {
        (module_name, name): value
        for module_name, module in sys.modules.copy().items()
        if module is not None and module_name.partition(".")[0] == "quorate"
        for name, value in vars(module).copy().items()
        if name.isupper() or callable(value)
    }


@pytest.fixture(scope="module", autouse=True)
def _no_leaked_patches() -> Iterator[None]:
    before = fixed_globals()
    yield
    leaked = [".".join(key) for key, value in fixed_globals().items() if before.get(key, value) is not value]
    assert not leaked, f"a test of this file did not restore {', '.join(leaked)}"
