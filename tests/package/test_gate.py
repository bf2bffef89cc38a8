"""The scripts that run the checks: the stages of .ci/run, the plugins that they rely on, and tools/repeat_tests.py."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from allowed_skips import ALLOWED
from backends import servers
from python_path import python_path

TREE = Path(__file__).parents[2]
SCRIPT = (TREE / ".ci/run").read_text(encoding="utf-8")
NOXFILE = (TREE / "noxfile.py").read_text(encoding="utf-8")
SCHEDULE = (TREE / "tests/nightly/schedule.toml").read_text(encoding="utf-8")
STAGES = " ".join(re.findall(r"^(?:gate|pythons|nightly)\+?='(.*?)'", SCRIPT, re.M)).split()
NIGHTLY = set(STAGES[STAGES.index("py315t") :])
SET_UP_MINUTES = 10
"""For the stages that copy the tree, and install the tools and Quorate."""


def test_every_stage_is_defined_once_and_runs_in_the_gate_or_at_night() -> None:
    sessions = re.findall(r"^@nox.session\ndef (\w+)", NOXFILE, re.M)
    sessions += re.findall(r"^(\w+) = ", SCHEDULE, re.M)
    assert sorted(sessions) == sorted(["tools", "install", *STAGES])


def test_every_nightly_script_is_scheduled() -> None:
    scripts = {path.name for path in (TREE / "tests/nightly").iterdir() if path.is_file() and not path.suffix}
    commands = re.sub(r"#.*", "", SCHEDULE + NOXFILE)
    assert set(re.findall(r"tests/nightly/(\w+)[\s\"]", commands)) == scripts


def test_budgets_of_the_nightly_stages_add_up_to_six_hours() -> None:
    minutes = {name: int(count) for name, count in re.findall(r"\[(\w+)\]=(\d+)", SCRIPT)}
    assert sorted(minutes) == sorted(NIGHTLY)
    assert minutes.pop("seeds") <= minutes["soaks"]  # they run side by side
    assert SET_UP_MINUTES + sum(minutes.values()) <= 6 * 60


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("CI_NIGHT=3 CI_DEADLINE=1", "a/short/late"),
        ("CI_NIGHT=5 CI_DEADLINE=99999999999", "c/short/early"),
        ("CI_DEADLINE=", "a b c/whole/early"),
    ],
)
def test_scripts_take_turns_only_with_a_deadline(variables: str, expected: str) -> None:
    line = "$(in_turn a b c)/$(amount short whole)/$(has_time 60 && echo early || echo late)"
    script = f'{variables}; . tests/budget.sh; echo "{line}"'
    assert subprocess.check_output(["bash", "-uc", script], cwd=TREE, text=True).strip() == expected


def test_every_release_is_in_the_index_and_has_a_check_of_its_data() -> None:
    index = dict(re.findall(r'^\[(\w+)\]\nversion = "(.+)"', (TREE / "tests/releases.toml").read_text("utf-8"), re.M))
    assert {path.parent.name for path in TREE.glob("tests/releases/data/*/check_data.py")} == set(index)
    versions = re.findall(r"^## ([\d.]+)(?: \(.+\))?$", (TREE / "CHANGELOG.md").read_text("utf-8"), re.M)
    assert set(versions[1:]) <= set(index.values()) <= set(versions)  # a commit cannot list itself


def start_gate(folder: Path, sessions: str, script: str = ".ci/run") -> subprocess.Popen[str]:
    """Start .ci/run with some signals ignored. It installs nothing, and its sessions are the branches of a `case`."""
    (folder / "nox").write_text(f'#!/bin/bash\ncase $3 in\n{sessions}\nesac\necho "gate: ran $3"\n')
    setup = 'machine() { :; }; git() { :; }; copy() { install -D nox "$work/tools/bin/nox"; }\n'
    (folder / ".ci").mkdir(exist_ok=True)
    shutil.copy(TREE / ".ci/nightly", folder / ".ci")
    (folder / ".ci/run").write_text(SCRIPT.replace("trap stop EXIT", f"{setup}trap stop EXIT"))
    (folder / ".ci/run").chmod(0o755)
    environment = {**os.environ, "XDG_CACHE_HOME": str(folder), "CI_STAGES": "", "CI_QUICK": "", "CI_WHOLE": ""}
    command = ["bash", "-c", f"trap '' HUP INT; exec bash {script}"]
    return subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True)


@pytest.mark.parametrize("failure", ["", "exit 1", "kill -HUP $$", "kill -INT $$"])
def test_gate_runs_every_stage_and_ends_with_the_summary_of_pytest(tmp_path: Path, failure: str) -> None:
    gate = start_gate(tmp_path, f"test) echo '== 1 passed in 0.1s ==' ;; backends) echo reason; {failure} ;;")
    output = gate.communicate()[0]
    assert gate.returncode == bool(failure), output
    assert output.endswith("== 1 passed in 0.1s ==\n")
    assert ("reason\n" in output) == ("failed: backends\n" in output) == bool(failure)
    assert "reason" in (tmp_path / "quorate/logs/backends").read_text()
    [stages] = re.findall(r"^gate='(.*?)'", SCRIPT, re.M)
    timed = re.findall(r"^(\w+) +\d+ s, processor +\d+ s", output, re.M)
    assert sorted(timed) == sorted(["machine", "copy", "tools", "install", *stages.split(), "all"])


def test_interrupted_gate_ends_its_stages(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    gate = start_gate(tmp_path, f"main) until [ -s ../running/main ]; do sleep 0.01; done; sleep 900 >{pipe} ;;")
    with pipe.open() as output_of_stage:
        gate.send_signal(signal.SIGTERM)
        assert output_of_stage.read() == ""
    output = gate.communicate()[0]
    assert gate.returncode == 130
    assert "main was interrupted" in output
    assert "ran micro" not in output


def test_nightly_tier_resumes_with_the_stages_that_have_not_passed(tmp_path: Path) -> None:
    def run(option: str, sessions: str = "") -> tuple[int, set[str], list[str]]:
        night = start_gate(tmp_path, sessions, f".ci/nightly {option}")
        output = night.communicate()[0]
        ran = set(re.findall(r"ran (\w+)", output)) - {"tools", "install"}
        return night.returncode, ran, re.findall(r"^(\w+) +has not passed", output, re.M)

    assert run("", "py315t | etcd) exit 1 ;;") == (1, NIGHTLY - {"py315t", "etcd"}, ["py315t", "etcd"])
    assert run("--status") == (0, set(), ["py315t", "etcd"])
    assert run("--resume") == (0, {"py315t", "etcd"}, [])
    assert run("--resume") == (0, set(), [])
    assert run("--resum") == (2, set(), [])
    assert run("") == (0, NIGHTLY, [])
    assert run("--release") == (0, {"py315t", "sanitize_all", "threads", "faults"}, [])


def test_stage_has_a_deadline_only_at_night_and_leaves_only_the_logs_of_failed_trials(tmp_path: Path) -> None:
    sessions = f"""
    lint) echo "gate: by day [$CI_DEADLINE]" ;;
    faults) echo "gate: at night [$CI_DEADLINE]"; cd $TMPDIR; ln -s $PWD {tmp_path}/temporary
        mkdir quorate-runs-1; touch quorate-runs-1/{{w0.log,data}} ;;
    etcd) [ ! -e {tmp_path}/temporary ] || exit 1 ;;
    """
    gate = start_gate(tmp_path, sessions, """-c 'CI_STAGES="lint faults etcd" .ci/run'""")
    output = gate.communicate()[0]
    assert gate.returncode == 0, output
    assert re.search(r"by day \[\].*at night \[\d+\]", output, re.S)
    assert os.listdir(tmp_path / "quorate/logs/faults-trials/quorate-runs-1") == ["w0.log"]


def test_unknown_stage_is_refused() -> None:
    environment = {**os.environ, "CI_STAGES": "lint tpyes"}
    result = subprocess.run(["bash", TREE / ".ci/run"], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "unknown stage or argument 'tpyes'" in result.stderr


def run_sample(folder: Path, source: str, *options: str, stage: str = "") -> subprocess.CompletedProcess[str]:
    """Run pytest with the plugins of tests/conftest.py on a passing test, and on a second file with some source."""
    (folder / "test_passing.py").write_text("def test_passes(): pass\n")
    (folder / "test_sample.py").write_text(f"import pytest\n{source}\n")
    paths = python_path(TREE / "tests")
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PYTHONPATH": paths}
    environment = {**os.environ, **environment, "CI_CURRENT_STAGE": stage}
    command = [sys.executable, "-m", "pytest", "-p", "allowed_skips", "-p", "app_variants", *options]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("options", [[], ["-p", "xdist.plugin", "-n", "1"]], ids=["alone", "xdist"])
@pytest.mark.parametrize("source", ["def test_a(): pytest.skip('absent')", "pytest.importorskip('absent')"])
def test_unlisted_skip_fails_a_stage(tmp_path: Path, source: str, options: list[str]) -> None:
    result = run_sample(tmp_path, source, *options, stage="test")
    assert result.returncode == 1, result.stdout + result.stderr
    assert re.search(r"the stage test does not allow =+\s+test_sample.py\S*: .*absent", result.stdout)


@pytest.mark.parametrize("options", [[], ["-p", "xdist.plugin", "-n", "1"]], ids=["alone", "xdist"])
def test_no_test_begins_after_the_deadline(tmp_path: Path, options: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    source = """
import budget
@pytest.fixture(scope="module")
def server():
    yield
    open("stopped", "w").close()
def test_takes_all_the_time(server, pytestconfig):
    [plugin] = [one for one in pytestconfig.pluginmanager.get_plugins() if isinstance(one, budget.Budget)]
    plugin.end -= 2 * budget.SECONDS_MIN
def test_is_left_out(server): assert False
"""
    monkeypatch.setenv("CI_DEADLINE", "1")
    monkeypatch.setenv("CI_NIGHT", "1")
    result = run_sample(tmp_path, source, "-p", "budget", "--time-share=1", "test_sample.py", *options)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "the time sufficed for 1 of 2 tests" in result.stdout
    assert (tmp_path / "stopped").exists()


def test_dead_worker_leaves_its_exit_code_and_its_last_words(tmp_path: Path) -> None:
    source = "import os\ndef test_a(): os.write(2, b'last words'); os._exit(7)"
    output = run_sample(tmp_path, source, "-p", "xdist.plugin", "-p", "dead_workers", "-n", "1").stdout
    assert "[gw0] has the exit code 7" in output
    assert output.count("last words") == (sys.platform == "linux")


@pytest.mark.parametrize(("stage", "status"), [("test", 0), ("package", 1), ("", 0)])
def test_skip_is_allowed_in_its_own_stages_and_outside_the_gate(tmp_path: Path, stage: str, status: int) -> None:
    result = run_sample(tmp_path, "def test_a(): pytest.skip('QUORATE_DIST names no folder')", stage=stage)
    assert result.returncode == status, result.stdout + result.stderr


def test_allowed_skips_name_existing_stages() -> None:
    assert {stage for allowed in ALLOWED for stage in allowed.stages} <= set(STAGES)


@pytest.mark.parametrize(("undo_order", "status"), [("second, first", 0), ("first, second", 1)])
def test_file_fails_if_it_leaves_a_constant_replaced(tmp_path: Path, undo_order: str, status: int) -> None:
    source = f"""
from quorate.recipes import permits
def test_a():
    first, second = pytest.MonkeyPatch(), pytest.MonkeyPatch()
    first.setattr(permits, "RETRY_SECONDS", 1)
    second.setattr(permits, "RETRY_SECONDS", 2)
    for patch in {undo_order}: patch.undo()
"""
    result = run_sample(tmp_path, source, "-p", "leaked_patches")
    assert result.returncode == status, result.stdout + result.stderr
    assert ("did not restore quorate.recipes.permits.RETRY_SECONDS" in result.stdout) == bool(status)


def test_run_on_another_store_fails_if_it_starts_no_worker(tmp_path: Path) -> None:
    result = run_sample(tmp_path, "@pytest.mark.skip\ndef test_a(): pass", "--store=postgres", "test_sample.py")
    assert result.returncode == 1, result.stdout + result.stderr
    assert "no workers ran" in result.stdout


def test_pytest_starts_beside_pytest_asyncio(pytestconfig: pytest.Config) -> None:
    """That plugin warns when it starts without its settings, and our warnings are errors."""
    assert pytestconfig.pluginmanager.is_blocked("asyncio")


def test_repeat_counts_the_failures_of_each_test(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(
        "import pathlib\n"
        "def test_passes(): pass\n"
        "def test_fails(): assert False\n"
        "def test_fails_later(): pathlib.Path(__file__).with_name('ran').mkdir()\n"
    )
    command = [sys.executable, TREE / "tools/repeat_tests.py", "--rounds=2", "--load=1", f"--logs={tmp_path}"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    result = subprocess.run([*command, "--", tmp_path], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 1, result.stderr
    assert re.findall(r"(\d) of 2 .*::(\w+)", result.stdout) == [("2", "test_fails"), ("1", "test_fails_later")]
    assert "FileExistsError" in (tmp_path / "round-2.log").read_text()


def test_server_that_the_user_names_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_SERVERS", str(tmp_path / "servers"))
    for program in (tmp_path / "first", tmp_path / "second"):
        program.touch(0o755)
        monkeypatch.setenv("QUORATE_ETCD", str(program))
        assert (servers.prepared("etcd-3.6") / "etcd").samefile(program)
    monkeypatch.setenv("QUORATE_ETCD", str(tmp_path / "typo"))
    with pytest.raises(FileNotFoundError, match="is not a program"):
        servers.prepared("etcd-3.6")
