"""The gate leaves out costly checks whose code has not changed since they passed."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("nox")

TREE = Path(__file__).parents[2]
SAMPLE_SESSION = """
@nox.session
def sample(session):
    if not may_leave_out(mark := mark_of(session, COMPILED_CODE), "the sanitizers"):
        session.run("sh", "-c", "exit $STATUS")
        mark.touch()
"""


def test_check_is_left_out_only_while_the_code_with_which_it_passed_is_unchanged(tmp_path: Path) -> None:
    for name in ("noxfile.py", "pyproject.toml", "tests/releases.toml", "tests/nightly/schedule.toml", "csrc/base.h"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(TREE / name, tmp_path / name)
    with (tmp_path / "noxfile.py").open("a") as noxfile:
        noxfile.write(SAMPLE_SESSION)

    def is_left_out(stages: str = "", *, fails: bool = False) -> bool:
        variables = {"XDG_CACHE_HOME": str(tmp_path), "CI_CURRENT_STAGE": "sample", "CI_STAGES": stages}
        environment = os.environ | variables | {"STATUS": str(int(fails))}
        command = [sys.executable, "-m", "nox", "-s", "sample"]
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert result.returncode == fails, result.stderr
        return "gate: left out" in result.stdout

    assert [is_left_out(fails=True), is_left_out(), is_left_out(), is_left_out("sample")] == [False, False, True, False]
    (tmp_path / "csrc/base.h").write_text("changed")
    assert not is_left_out()
