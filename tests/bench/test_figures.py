"""A published figure comes from a full run on one quiet machine at a clean commit, and has the range of its rounds."""

import importlib
import os
import re
import runpy
import shlex
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
BENCH = TREE / "bench"
if not BENCH.exists():
    pytest.skip("bench/ is not here", allow_module_level=True)
MACHINE = r"^.+, \d+ cores, disk sync [\d,]+ µs, Python 3\S+ \(.+, (?:shared|static), .*PGO.*\), Python loop \d+ ns"


@pytest.fixture
def figures(monkeypatch):
    """Import the package as `python -m bench` does, and forget its modules afterward."""
    monkeypatch.syspath_prepend(BENCH)
    importlib.import_module("figures.publish")
    yield sys.modules["figures"]
    for name in [name for name in sys.modules if name.partition(".")[0] in ("common", "figures")]:
        del sys.modules[name]


@pytest.fixture
def publish(figures, tmp_path, monkeypatch):
    """Return a function that runs `figures` with pages whose benchmarks are lines of Python."""
    (script := tmp_path / "benchmark.py").write_text("import sys\nexec(sys.argv[1])\n", "utf-8")
    replacements = {
        "MAIN": script, "RESULTS": tmp_path, "BUILD": "release", "busy_cores": lambda: 0.0,
        "isolate_network": lambda: None, "update_pages": lambda: None, "COUNTED": {},
    }  # fmt: skip
    for name, value in replacements.items():
        monkeypatch.setattr(figures.publish, name, value)
    monkeypatch.setattr(figures.pages, "RESULTS", tmp_path)
    monkeypatch.setattr(figures.origins, "current_commit", lambda: "1234abcd")

    def run(*options, minutes=1, **programs):
        pages = {name: figures.catalog.Page([shlex.quote(code)], minutes, ["etcd"]) for name, code in programs.items()}
        monkeypatch.setattr(figures.publish, "TIMED", pages)
        monkeypatch.setattr(sys, "argv", ["figures", *options])
        figures.publish.main()

    handler = signal.getsignal(signal.SIGTERM)
    yield run
    signal.signal(signal.SIGTERM, handler)


def printing(row="etcd | 2 ms (1–3)"):
    return rf"print('| | put |\n|---|---|\n| {row} |')"


def read(name):
    return (TREE / name).read_text("utf-8")


def test_result_describes_its_machine_once(publish, tmp_path):
    publish(sample=f"print('a processor,', 2, 'cores, load 9'); {printing()}")
    _, text = (tmp_path / "sample.md").read_text("utf-8").split("\n", 1)
    assert len(re.findall(MACHINE, text, re.M)) == text.count(" cores, ") == 1


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("sys.exit(3)", "exited with 3"),
        ("print(1)", "printed no table"),
        (printing("Consul | 2 ms (1–3)"), "no figures of etcd"),
        (printing("etcd | 2 ms"), "without a range"),
        (printing("etcd | 2 ms (1–3) / 9 ms"), "without a range"),
    ],
    ids=["failure", "no table", "no peer", "no range", "second figure"],
)
def test_refused_page_keeps_its_content_and_stops_no_other(publish, tmp_path, capsys, program, reason):
    (tmp_path / "bad.md").write_text("previous", "utf-8")
    with pytest.raises(SystemExit, match=r"--only bad$"):
        publish(bad=program, good=printing())
    assert reason in capsys.readouterr().err
    assert (tmp_path / "bad.md").read_text("utf-8") == "previous"
    assert (tmp_path / "good.md").read_text("utf-8").endswith("| etcd | 2 ms (1–3) |\n")


def test_stuck_benchmark_is_ended(publish, capsys):
    with pytest.raises(SystemExit, match=r"--only stuck$"):
        publish(minutes=0.001, stuck="import signal; signal.pause()")
    assert "did not end within" in capsys.readouterr().err


def test_measurement_waits_for_a_quiet_machine(figures, publish, tmp_path, monkeypatch):
    monkeypatch.setattr(figures.publish, "busy_cores", iter([2.0, 1.0, 0.5, 0.07]).__next__)
    with pytest.raises(SystemExit, match=r"--only sample$"):
        publish("--wait=-1", sample=printing())
    publish(sample=printing())
    assert "0.07 cores busy before the start" in (tmp_path / "sample.md").read_text("utf-8")


@pytest.mark.parametrize("commit", ["1234abcd+", "unknown"])
def test_nothing_is_measured_without_a_clean_commit(figures, publish, tmp_path, monkeypatch, commit):
    monkeypatch.setattr(figures.origins, "current_commit", lambda: commit)
    with pytest.raises(SystemExit, match="without a clean commit"):
        publish(sample=printing())
    assert not (tmp_path / "sample.md").exists()


def test_page_is_refused_if_the_code_has_changed_since_the_start(figures, publish, monkeypatch, capsys):
    monkeypatch.setattr(figures.origins, "current_commit", iter(["1234abcd", "1234abcd", "1234abcd+"]).__next__)
    with pytest.raises(SystemExit, match=r"--only second$"):
        publish(first=printing(), second=printing())
    assert "the code differs from its commit" in capsys.readouterr().err


def test_only_changes_of_code_mark_a_commit(figures, tmp_path):
    def git(*arguments):
        identity = ["-c", "user.name=Tester", "-c", "user.email=tester@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)

    current_commit = figures.origins.current_commit
    files = [tmp_path / name for name in ("README.md", "bench/results/a.md", "docs/images/a.svg", "bench/a.py")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    git("init")
    git("add", ".")
    git("commit", "--message=Begin")
    commit, marks = current_commit(tmp_path), []
    for file in files:
        file.write_text("changed", "utf-8")
        marks.append(current_commit(tmp_path).removeprefix(commit))
    assert marks == ["", "", "", "+"]


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [("abcd: ", "abcd: another "), (" cores, ", "0 cores, "), ("Python 3.", "Python 3.9"), ("abcd", "abcd+")],
    ids=["processor", "cores", "Python", "commit"],
)
def test_run_fails_until_all_pages_have_its_origin(publish, tmp_path, ours, theirs):
    with pytest.raises(SystemExit, match=r"--only other$"):
        publish("--only=sample", sample=printing(), other=printing())
    (tmp_path / "other.md").write_text((tmp_path / "sample.md").read_text("utf-8").replace(ours, theirs), "utf-8")
    with pytest.raises(SystemExit, match=r"--only other$"):
        publish("--only=sample", sample=printing(), other=printing())
    publish("--only=other", sample=printing(), other=printing())


@pytest.mark.parametrize("option", ["--rounds=1", "--quick", "--options=--rounds=1"])
def test_no_option_shortens_a_run(publish, option):
    with pytest.raises(SystemExit, match=r"^2$"):
        publish(option, sample=printing())


def test_only_three_rounds_give_a_range(figures):
    spread = importlib.import_module("common.output").spread
    assert [spread([4, 2, 1000][:rounds], unit="ms") for rounds in range(4)] == ["–", "4 ms", "3 ms", "4 ms (2–1,000)"]
    for page in figures.catalog.TIMED.values():
        assert all(int(re.search(r"rounds (\d+)", command)[1]) >= 3 for command in page.commands)


def test_only_the_named_columns_may_have_a_single_round(figures):
    table = "| | Quorate | etcd |\n|---|---|---|\n| put | 1 | 2 |\n"
    assert figures.tables.cells_without_range(table, ["etcd"]) == ["1"]


def test_results_are_those_of_the_full_commands(figures):
    stored = {
        file.stem: re.findall(r"^## `python -m bench (.*)`", file.read_text("utf-8"), re.M)
        for file in (BENCH / "results").iterdir()
    }
    expected = {name: page.commands for name, page in (figures.catalog.TIMED | figures.catalog.COUNTED).items()}
    assert stored == expected


def test_results_come_from_one_machine_and_clean_commits(figures):
    machines = {
        file.stem: figures.origins.machines_of(file.read_text("utf-8")) for file in figures.pages.RESULTS.iterdir()
    }
    assert [name for name, own in machines.items() if None in own] == [], "measure these at a clean commit"
    assert machines == dict.fromkeys(machines, machines["core"])
    assert len(machines["core"]) == 1


def test_timed_results_have_ranges_and_a_quiet_machine(figures):
    for name, page in figures.catalog.TIMED.items():
        text = read(f"bench/results/{name}.md")
        figures.publish.check(text, page, is_timed=True)
        assert float(re.search(r"build release, (\S+) cores busy", text)[1]) <= figures.publish.BUSY_CORES_MAX


def test_manual_has_only_copied_tables_with_ranges(figures):
    page = read("docs/benchmarks.md")
    assert figures.tables.cells_without_range(page) == []
    assert figures.tables.TABLE.findall(figures.pages.COPY.sub("", page)) == []
    assert len(figures.tables.TABLE.findall(page)) == len(figures.pages.COPY.findall(page))


def test_published_figures_are_those_of_the_results(figures):
    for page, update in figures.pages.PAGES.items():
        assert update(read(page)) == read(page), "run `python -m bench figures --only`"
        assert "not measured" not in read(page)


@pytest.mark.parametrize("page", ["README.md", "docs/benchmarks.md"])
def test_stale_figures_are_replaced(figures, page):
    stale, count = figures.tables.WITH_RANGE.subn("0 (0–0)", read(page))
    assert count >= 16  # both tables of the README
    assert figures.pages.PAGES[page](stale) == read(page)


def test_each_row_of_the_readme_has_the_disk_of_its_own_result(figures, tmp_path, monkeypatch):
    monkeypatch.setattr(figures.pages, "RESULTS", tmp_path)
    (tmp_path / "workflows.md").write_text("2 cores, disk sync 1,234 µs, Python", "utf-8")
    (tmp_path / "peers.md").write_text("2 cores, disk sync 56 µs, Python", "utf-8")
    rows = figures.tables.rows_of(figures.pages.speed_table())
    assert [row[-1] for row in rows[2:5]] == ["1,234 µs", "56 µs", "not measured"]


@pytest.mark.slow
def test_private_network_has_no_route_and_is_required():
    def run(code):
        command = [sys.executable, "-c", f"from common.private_network import *; {code}"]
        return subprocess.run(command, cwd=BENCH, capture_output=True, text=True)

    assert "cannot start Restate outside a private network" in run("require_isolation('Restate')").stderr
    result = run(
        "isolate_network(); require_isolation('Restate');"
        "print(os.readlink(NAMESPACE), len(open('/proc/net/route').readlines()[1:]))"
    )
    if "unshare" in result.stderr:
        pytest.skip(f"cannot create a network namespace: {result.stderr}")
    namespace, routes = result.stdout.split()
    assert namespace != os.readlink("/proc/self/ns/net")
    assert routes == "0"


def test_missing_folder_is_refused(tmp_path):
    command = [sys.executable, BENCH / "__main__.py", "machine", "--dir", tmp_path / "absent"]
    assert "expected an existing folder" in subprocess.run(command, capture_output=True, text=True).stderr


def test_no_benchmark_has_its_own_description_of_the_machine():
    files = [file.name for file in BENCH.rglob("*.py") if "cpu_count()} cores" in file.read_text("utf-8")]
    assert files == ["output.py"]


@pytest.mark.parametrize(
    ("arguments", "is_shared", "description"),
    [
        ("--enable-shared", True, "shared, no PGO, no LTO"),
        ("--enable-optimizations --with-lto=full", False, "static, PGO, LTO"),
        ("--enable-optimizations --with-lto=no", False, "static, PGO, no LTO"),
        ("--enable-shared", False, "static, PGO and LTO not reported"),
    ],
)
def test_build_of_python_is_described_only_as_far_as_it_is_known(arguments, is_shared, description):
    compilation = runpy.run_path(str(BENCH / "common/environment.py"))["compilation"]
    config = {"CONFIG_ARGS": arguments, "Py_ENABLE_SHARED": "--enable-shared" in arguments}
    assert compilation(config, is_shared) == description


def test_readme_has_the_command_of_the_micro_benchmarks():
    [block] = re.findall(r"<!-- command: micro-benchmarks -->\n```sh\n(.*?)```", read("README.md"), re.S)
    assert block.splitlines()[-1] in read("bench/micro/test_core.py")


def test_manual_shows_no_median_of_ratios_beside_medians_of_figures():
    page = (TREE / "docs/benchmarks.md").read_text("utf-8")
    titles = {"over its baseline", "over the plain run", "Quorate / best peer", "Quorate over it", "ratio"}
    assert titles.isdisjoint(cell.strip() for cell in page.split("|"))


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")
def test_processor_time_includes_threads_that_have_ended():
    processor_seconds = runpy.run_path(str(BENCH / "common/processes.py"))["processor_seconds"]
    thread = threading.Thread(target=sum, args=(range(1_000_000),))
    thread.start()
    thread.join()
    assert time.process_time() <= processor_seconds(os.getpid()) <= time.process_time()
