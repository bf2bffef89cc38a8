"""`python -m bench` starts every benchmark, and the documented commands exist."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
BENCH = TREE / "bench"
if not BENCH.exists():
    pytest.skip("bench/ is not here", allow_module_level=True)
FUNCTIONS = runpy.run_path(str(BENCH / "common/commands.py"))["FUNCTIONS"]
SOURCES = {file.relative_to(BENCH).as_posix(): file.read_text("utf-8") for file in BENCH.rglob("*.py")}
MANUAL = "".join(page.read_text("utf-8") for page in [TREE / "README.md", *(TREE / "docs").rglob("*.md")])


def python(*arguments, cwd=TREE):
    return subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True)


@pytest.mark.parametrize("arguments", [[], ["--help"]])
def test_list_has_every_name_and_needs_no_library(arguments):
    result = python("-E", "-S", "-m", "bench", *arguments)  # without site-packages
    assert (result.returncode, re.findall(r"^  (\S+)  +\S", result.stdout, re.M)) == (0, list(FUNCTIONS))


def test_options_of_python_reach_the_benchmark():
    assert "No module named 'quorate'" in python("-E", "-S", "-m", "bench", "balance", "--help").stderr


def test_unknown_name_is_refused_with_close_matches():
    result = python("-m", "bench", "cal-cost")
    assert result.returncode == 2
    assert "unknown benchmark 'cal-cost': did you mean call-cost?" in result.stderr


def test_exit_code_is_that_of_the_benchmark():
    assert python("-m", "bench", "balance", "--nonsense").returncode == 2
    assert python("-m", "bench", "peers", "--rows", "nonsense").returncode == 1


def test_every_main_function_has_a_name():
    modules = {file[:-3].replace("/", ".") for file, text in SOURCES.items() if "\ndef main(" in text}
    modules -= {"common.commands", "common.native_node"}  # not benchmarks
    modules -= {"peers.harness.worker", "hosting.website.writer"}  # benchmarks start these as processes
    assert {f"{module}:main" for module in modules} <= set(FUNCTIONS.values())


def test_readme_says_when_to_run_each_benchmark():
    section = (BENCH / "README.md").read_text("utf-8").partition("## Which one to run")[2].partition("\n## ")[0]
    assert sorted(re.findall(r"^\| `([\w-]+)` \| \S", section, re.M)) == sorted(FUNCTIONS)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_help_shows_the_command(name):
    if library := {"app-stores": "asyncpg", "hosting": "asyncpg"}.get(name):
        pytest.importorskip(library)
    result = python("-m", "bench", name, "--help")
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith(f"usage: python -m bench {name} ")


def test_benchmarks_are_in_folders_and_have_one_spelling():
    assert [file.name for file in BENCH.glob("*.py")] == ["__main__.py"]
    files = {f"{function.partition(':')[0].replace('.', '/')}.py" for function in FUNCTIONS.values()}
    assert [file for file in files if '__name__ == "__main__"' in SOURCES[file]] == []
    assert python("-m", "bench", "call_cost").returncode == 2


def test_documented_commands_exist():
    text = "\n".join([MANUAL, *SOURCES.values(), *(page.read_text("utf-8") for page in BENCH.rglob("*.md"))])
    scripts = set(re.findall(r'(?:python |pytest |")(bench/\S+\.py)', text))
    assert "bench/micro/test_raft.py" in scripts
    assert [script for script in scripts if not (TREE / script).exists()] == []
    assert set(re.findall(r'(?:-m bench |MAIN\)?, ")([a-z][\w-]*)', text)) <= FUNCTIONS.keys()


@pytest.mark.slow
@pytest.mark.exclusive  # its starts have the default timeout
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("service", ["nodes", "postgres"])
def test_usual_app_fails_no_start_in_a_deployment_a_kill_and_a_burst(service):
    result = python("-m", "bench", "size", "--sizes=usual", f"--on={service}", "--idle-seconds=1")
    assert (result.returncode, "usual: failed starts: 0" in result.stderr) == (0, True), result.stderr
