"""``quorate sim``: options, output, exit codes."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from quorate.cli import main
from quorate.cli.commands import sim as sim_command
from quorate.testing import PROFILES
from quorate.testing.simulation import seeds


def sim(*arguments: str):
    return CliRunner().invoke(main, ["sim", *arguments])


def test_a_run_without_failures_has_exit_code_zero() -> None:
    result = sim("--seeds", "1..2,5", "--seconds", "2", "--profile", "calm", "--jobs", "1")
    assert result.exit_code == 0, result.output
    assert "failed" in result.output
    assert "operations" in result.output


def test_json_is_one_object() -> None:
    result = sim("--seeds", "7", "--seconds", "2", "--profile", "rough", "-j", "1", "--json")
    assert result.exit_code == 0
    totals = json.loads(result.stdout)
    assert totals["seeds"] == 1
    assert totals["failures"] == []
    assert totals["profiles"] == {"rough": 1}
    assert totals["steps"] > 100


def test_a_failed_seed_has_exit_code_one_and_prints_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    failed = seeds.Outcome(3, "election safety", "two leaders", 1.5, "quorate sim --seeds 3", "node 1 crashes")
    monkeypatch.setattr(seeds, "run_many", lambda numbers, **_: iter([failed]))
    result = sim("--seeds", "3", "--transcript")
    assert result.exit_code == 1
    assert "seed 3 failed after 1.500 s: election safety: two leaders" in result.output
    assert "quorate sim --seeds 3" in result.output
    assert "node 1 crashes" in result.output
    result = sim("--seeds", "3", "--json")
    assert result.exit_code == 1
    assert json.loads(result.stdout)["failures"][0]["rule"] == "election safety"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--seeds", "x"), "invalid seeds"),
        (("--seeds", "5..1"), "empty range"),
        (("--seconds", "soon"), "1h30m"),
        (("--profile", "sunny"), "sunny"),
        (("--mutation", "no_such_bug"), "unknown mutation"),
    ],
)
def test_a_usage_error_has_exit_code_two(arguments: tuple[str, ...], message: str) -> None:
    result = sim(*arguments)
    assert result.exit_code == 2
    assert message in result.output


def test_the_command_knows_all_profiles() -> None:
    assert set(sim_command.PROFILES) == {"mixed", *PROFILES}
