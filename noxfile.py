"""Every check of Quorate. `nox -l` lists them, and .ci/run runs them as its stages.

Most sessions use the active environment, which needs Quorate and what ``nox -s tools`` installs. The README's commands
use .venv. Arguments after ``--`` go to pytest: ``nox -s backends -- -k etcd``.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import nox

nox.needs_version = ">=2026.12.24"
nox.options.sessions = ["test"]
nox.options.default_venv_backend = "none"

TREE = Path(__file__).parent
PROJECT = nox.project.load_toml(TREE / "pyproject.toml")
EXTRAS = PROJECT["project"]["optional-dependencies"]
SCHEDULE = nox.project.load_toml(TREE / "tests/nightly/schedule.toml")
RELEASES = nox.project.load_toml(TREE / "tests/releases.toml")
LAST_RELEASE = list(RELEASES)[-1]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "quorate")
PYTEST = ["python", "-m", "pytest", "-q", "-n", "auto", "-p", "no:cacheprovider", "-p", "no:benchmark"]
SERVERS = ["zookeeper-3.8", "etcd-3.5", "etcd-3.4", "consul-1.8"]
"""The servers of tests/backends. The client must refuse etcd 3.4."""
SANITIZED = {
    "": "fuzz store storage",
    "app": "core/test_wire.py core/test_compiled_calls.py model/test_components.py runtime/test_call_life.py "
    "state/test_pipelined_calls.py",
    "client": "test_hostile_nodes.py test_remote.py test_dropped_clients.py test_background.py",
    "node": "test_unknown_peers.py test_clients_wire.py test_completions.py test_local_requests.py "
    "test_client_sessions.py test_client_session_rules.py test_snapshots.py test_secret.py "
    "test_catching_up.py::test_follower_catches_up_from_the_segments "
    "test_catching_up.py::test_follower_gets_a_snapshot_if_the_segments_cannot_be_read",
    "raft": "test_bad_input.py test_eviction.py test_log.py test_memory.py",
    "recipes": "test_lock.py test_queue.py test_callbacks.py test_limiter.py test_cache.py",
    "ring": "test_ring_value.py test_places.py test_ketama.py test_threads.py",
}
"""Tests in which compiled code gets bytes from outside, threads meet, or memory changes its owner. The other tests call
the same code in the same ways."""
BUILD_FILES = ["noxfile.py", "pyproject.toml", "setup.py"]
COMPILED_CODE = ["csrc/*.[ch]", "src/**/*.pyx", "src/**/*.px[di]", "src/**/*.hpp"]
SERVICES_CODE = ["src/quorate/backends/**/*.py", "tests/backends/*.py"]


@nox.session
def tools(session: nox.Session) -> None:
    """Install what the other sessions need into the active environment, except Quorate."""
    requirements = [*PROJECT["build-system"]["requires"], *PROJECT["project"]["dependencies"]]
    requirements += [*EXTRAS["test"], *EXTRAS["test-binary"], *EXTRAS["docs"], *EXTRAS["lint"], "build", "coverage"]
    requirements.append("uvloop")  # not in the extra `test`, so that the default tests cover asyncio's own loop
    requirements.append("playwright")  # mypy checks tools/console_screenshots.py against it
    # Its plugin would triple the start of each pytest that a check runs. The stage `costly` has its test.
    requirements = [name for name in requirements if not name.startswith("schemathesis")]
    session.run("python", "-m", "pip", "install", *requirements)


@nox.session
def install(session: nox.Session) -> None:
    """Install Quorate into the active environment."""
    session.run("python", "-m", "pip", "install", "--no-deps", "--no-build-isolation", ".")


# The gate


@nox.session
def lint(session: nox.Session) -> None:
    """Check style and formatting, and look for unused names and imports in the Cython."""
    session.run("python", "-m", "pip", "install", "--no-compile", *EXTRAS["lint"])
    session.run("ruff", "check", "--no-cache", ".")
    session.run("ruff", "format", "--no-cache", "--check", ".")
    session.run("python", "tools/lint_cython.py")


@nox.session
def main(session: nox.Session) -> None:
    """Run the README's main job, and check what Cython makes of the sources."""
    log = run_readme(session, "main job", is_verbose=True)
    if "Cythonizing" not in log:
        session.error("Cython has translated nothing, so its hints are missing: delete build/")
    if hints := re.findall(r".*performance hint.*", log):
        session.error(f"compiled code takes the GIL without saying so: {hints}")
    for module in cython_modules():
        [generated] = Path("build/cython-release/src").glob(f"{module}.c*")
        if "Py_MOD_GIL_NOT_USED" not in generated.read_text("utf-8"):
            session.error(f"{module} is not declared compatible with free threading")


@nox.session
def micro(session: nox.Session) -> None:
    """Run the README's micro-benchmarks."""
    log = run_readme(session, "micro-benchmarks", is_verbose=True)
    report(re.findall(r"^(?:Name \(time|test_|\d+ passed).*", log, re.M))


@nox.session
def test(session: nox.Session) -> None:
    """Run the README's command for the quick tests. In .ci/run, it must reuse what the main job has compiled."""
    built = {module: module.stat().st_mtime for module in Path("build").glob("lib.*/**/*.so")}
    run_readme(session, "tests")
    rebuilt = [module.name for module, time in built.items() if module.stat().st_mtime != time]
    if rebuilt and "CI_CURRENT_STAGE" in os.environ:
        session.error(f"the README's second command has compiled these modules again: {rebuilt}")


@nox.session
def costly(session: nox.Session, *more_paths: str) -> None:
    """Run the tests of tests/costly.txt, in the environment of the README's command."""
    if not Path(".venv/bin/pytest").exists():
        session.run("bash", "-c", "python3 -m venv .venv && .venv/bin/pip install '.[test]'")
    if session.name != "py315t":
        session.run(".venv/bin/pip", "install", *EXTRAS["test-binary"])
    files = sorted({line.partition("::")[0] for line in Path("tests/costly.txt").read_text("utf-8").splitlines()})
    session.env["PATH"] = f"{Path.cwd()}/.venv/bin:{os.environ['PATH']}"
    session.env["QUORATE_SERVERS"] = os.path.abspath("no-servers")  # the same tests on every machine
    run_tests(session, "-m", "costly", *filter(os.path.exists, files), *more_paths, time_share=1)


@nox.session
def backends(session: nox.Session, time_share: float = 1) -> None:
    """Run the tests with PostgreSQL, and with ZooKeeper, etcd and Consul, in the gate only if their code is new."""
    mark = mark_of(session, SERVICES_CODE)
    with tempfile.TemporaryDirectory() as no_servers:
        if may_leave_out(mark, "ZooKeeper, etcd and Consul"):
            session.env.update(QUORATE_SERVERS=no_servers, CI_CURRENT_STAGE="costly")  # which allows their skips
        else:
            session.run("python", "tests/backends/servers.py", "prepare", *SERVERS)
        run_tests(session, "tests/backends", "tests/postgres", "tests/app/admin/test_moves.py", time_share=time_share)
    if "CI_DEADLINE" not in os.environ:  # otherwise only a part may have run
        mark.touch()


@nox.session
def apps(session: nox.Session, tiers: str = "not (costly or slow)", time_share: float = 1) -> None:
    """Run the quick tests of calls, messages and workflows again: on uvloop, and with their state in PostgreSQL."""
    for variant in ("--loop=uvloop", "--store=postgres"):
        files = app_tests_that_mention("portable")
        run_tests(session, *files, "-m", f"portable and {tiers}", variant, time_share=time_share)
    run_tests(session, *app_tests_that_mention("uvloop"), "-k", "uvloop", "-n", "0")  # `quorate app run` chooses it


@nox.session
def upgrades(session: nox.Session) -> None:
    """Replace the nodes of the last release one at a time and its workers at once, and kill relays meanwhile."""
    with installed_release(session, LAST_RELEASE) as old_python:
        check_promises(session, "mixed")
        report(str(session.run("python", "tests/nightly/arrivals", old_python, "--kills=3", silent=True)).splitlines())
        run_tests(session, "tests/node/test_earlier_release.py", "-m", "slow", "-k", LAST_RELEASE)


@nox.session
def releases(session: nox.Session) -> None:
    """Check that the programs and the interface of the last release, and the data of every release, still work."""
    check_promises(session, "names", "programs", "data")


@nox.session
def sanitize(session: nox.Session, is_quick: bool = True) -> None:
    """Run tests of the compiled code under ASan and UBSan, in the gate only if that code is new."""
    mark = mark_of(session, COMPILED_CODE)
    if may_leave_out(mark, "the sanitizers"):
        return
    # The runtimes must be the first libraries of the process, and libstdc++ with them: they intercept C++ exceptions.
    libraries = [output_of("g++", f"-print-file-name=lib{name}.so") for name in ("asan", "ubsan", "stdc++")]
    environment = {"LD_PRELOAD": " ".join(libraries), "PYTHONMALLOC": "malloc", "QUORATE_HYPOTHESIS": "short"}
    environment |= {"ASAN_OPTIONS": "detect_leaks=0", "UBSAN_OPTIONS": "print_stacktrace=1"}
    files = [os.path.join("tests", folder, name) for folder, names in SANITIZED.items() for name in names.split()]
    with special_build(session, "sanitize", is_quick=is_quick):
        session.run("python", "-m", "compileall", "-q", "src")  # far slower under the sanitizers, and in each process
        session.env.update(environment)
        session.run("python", "-c", "import quorate.testing._session_rig")  # or its tests would skip
        run_tests(session, *files, "-n", str(os.cpu_count()))  # these tests seldom wait
    mark.touch()


@nox.session
def types(session: nox.Session) -> None:
    """Run mypy, and compare the stubs with the installed compiled modules."""
    session.run("mypy", "--strict", "--cache-dir", CACHE / "mypy")
    modules = [".".join(module.parts) for module in cython_modules()]
    options = ["--mypy-config-file", TREE / "pyproject.toml", "--allowlist", TREE / ".ci/stubtest-allowlist"]
    with tempfile.TemporaryDirectory() as folder, session.chdir(folder):
        session.run("python", "-m", "mypy.stubtest", *options, "--ignore-unused-allowlist", *modules)


@nox.session
def docs(session: nox.Session) -> None:
    """Build the manual without a warning."""
    with tempfile.TemporaryDirectory() as folder:
        session.run("python", "-m", "sphinx", "-W", "--keep-going", "-n", "-q", "-b", "html", "docs", folder)


@nox.session
def package(session: nox.Session) -> None:
    """Check the contents of the wheel and the sdist, and use the wheel where there is no compiler."""
    with tempfile.TemporaryDirectory() as dist, tempfile.TemporaryDirectory() as bare:
        session.run("python", "-m", "build", "--no-isolation", "--sdist", "--wheel", "--outdir", dist, ".")
        # The last four need Cython, a recent setuptools, ruff, cython-lint and nox, so the default tests skip them.
        names = ("artifacts", "setup", "sync_faces", "linters", "noxfile")
        files = [f"tests/package/test_{name}.py" for name in names]
        session.run("pytest", "-q", "-p", "no:cacheprovider", *files, env={"QUORATE_DIST": dist})
        session.run("python", "-m", "venv", bare)
        with session.chdir(bare):  # outside the tree, so that only installed modules can be imported
            for program, *arguments in (
                ["pip", "install", "--only-binary", ":all:", *Path(dist).glob("*.whl")],
                ["python", "-I", TREE / ".ci/use_wheel.py"],
                ["quorate", "--version"],
                ["quorate", "ring", "share", "n1", "n2", "n3:2"],
                ["quorate", "ring", "where", "--nodes", "n1 n2 n3:2", "user:1", "user:2", "--json"],
            ):
                session.run(f"{bare}/bin/{program}", *arguments, env={"PATH": f"{bare}/bin", "CC": None, "CXX": None})


# The nightly stages


@nox.session
def slow(session: nox.Session) -> None:
    """Run the slow tests, in which nodes and workers are killed, upgraded and overloaded, and more random cases."""
    session.run("python", "-m", "pip", "install", "basedpyright", "schemathesis")
    backends(session, time_share=0.08)
    with contextlib.ExitStack() as stack:
        for release in list(RELEASES)[-2:]:  # the one before the last shows that older nodes are refused
            stack.enter_context(installed_release(session, release))
        run_tests(session, "-m", "slow and not exclusive", time_share=0.65)
    run_tests(session, "-m", "exclusive", "-n", "0", time_share=0.3)
    apps(session, "not slow", time_share=0.3)
    session.env["QUORATE_HYPOTHESIS"] = "long"
    run_tests(session, "-m", "hypothesis and not slow", time_share=1)


@nox.session
def sanitize_all(session: nox.Session) -> None:
    """Like `sanitize`, but with the compiled Python modules, and with Cython's lines in the reports."""
    sanitize(session, is_quick=False)


@nox.session
def debug(session: nox.Session) -> None:
    """Test the debug build, which checks heavy invariants, can reintroduce known bugs, and waits with poll(2)."""
    with special_build(session, "debug"):
        simulations = [f"tests/testing/test_{name}.py" for name in ("simulation", "simulated_rollbacks")]
        run_tests(session, "tests/raft", *simulations)
        session.run("python", "-c", "from quorate.node._node import poller_kind; assert poller_kind() == 'poll'")
        files = [f"tests/node/test_{name}.py" for name in ("cluster", "unknown_peers", "clients_wire")]
        run_tests(session, *files, "tests/client/test_remote.py")


@nox.session
def coverage(session: nox.Session) -> None:
    """Measure the coverage of the core, and check on the ring that coverage.py sees compiled lines."""
    session.run("python", "tests/nightly/coverage")
    with special_build(session, "coverage", only="ring"):
        Path(".coveragerc").write_text("[run]\nplugins = Cython.Coverage\nsource = quorate\n")
        session.run("coverage", "run", "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "tests/ring")
        table = str(session.run("coverage", "report", "--include", "*.pyx,*.pxi", silent=True))
        if not re.search(r"\.px[ix] +\d+ +\d+ +[1-9]\d*%", table):
            session.error(f"coverage.py saw no compiled line:\n{table}")


@nox.session
def portable(session: nox.Session) -> None:
    """Run the README's two commands and the costly tests with the fallbacks that macOS uses."""
    session.env["QUORATE_PORTABLE"] = "1"
    with copy_of_tree(session, "release"):
        run_as_new_user(session)
        session.run(
            ".venv/bin/python", "-I", "-c", "from quorate._process.system import USES_LINUX; assert not USES_LINUX"
        )


@nox.session
def py315t(session: nox.Session) -> None:
    """Run the README's two commands and the costly tests on free-threaded Python, from PATH or from conda-forge."""
    python = "python3.15t"
    with tempfile.TemporaryDirectory() as folder, copy_of_tree(session, "release"):
        if subprocess.call(["env", python, "-c", "import ensurepip"]) != 0:
            packages = ["python=3.15", "python_abi=*=*_cp315t"]
            channel = ["--override-channels", "-c", "conda-forge"]
            session.run("micromamba", "create", "-q", "-y", "-p", f"{folder}/conda", *channel, *packages)
            python = f"{folder}/conda/bin/python"
        session.run(python, "-m", "venv", "--without-pip", f"{folder}/env")  # its only programs are Pythons
        session.env["PATH"] = f"{folder}/env/bin:{os.environ['PATH']}"
        run_as_new_user(session, "tests/nightly/shared_objects")


def scheduled(session: nox.Session) -> None:
    """Run the commands that tests/nightly/schedule.toml lists under this name."""
    commands = SCHEDULE[session.name]
    with contextlib.ExitStack() as stack:
        for release in set(re.findall(r"\$QUORATE_(\w+)_PYTHON", commands)):
            stack.enter_context(installed_release(session, release.lower()))
        session.env["SCRATCH"] = stack.enter_context(tempfile.TemporaryDirectory())
        session.env["CI_CURRENT_STAGE"] = None  # the scripts decide which skips they accept
        on_failure = """trap 'status=1; echo "gate: failed: $BASH_COMMAND"' ERR"""
        session.run("bash", "-uxc", f". tests/budget.sh\nstatus=0\n{on_failure}\n{commands}\nexit $status", log=False)


for name in SCHEDULE:
    nox.session(scheduled, name=name)


# Checks in environments of their own, which no stage runs


@nox.session(venv_backend="venv")
def lowest(session: nox.Session) -> None:
    """Build and run the tests with the lowest declared version of each dependency."""
    session.install("uv")
    requirements = ["-r", "pyproject.toml", "--extra=test", "--extra=etcd", *PROJECT["build-system"]["requires"]]
    session.run("uv", "pip", "install", "--upgrade", "--resolution=lowest-direct", *requirements)
    session.install("--no-deps", "--no-build-isolation", ".")
    run_tests(session, "-m", "not slow")


@nox.session(venv_backend="venv")
def unprivileged(session: nox.Session) -> None:
    """Run the tests without root. Root becomes `nobody`, who must be able to read Python and this tree."""
    session.install(".[test]")
    command = [*PYTEST, "-m", "not slow", *session.posargs]
    with tempfile.TemporaryDirectory() as home:
        if os.geteuid() == 0:
            shutil.chown(home, "nobody")
            command = ["setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups", *command]
        environment = {"HOME": home, "HYPOTHESIS_STORAGE_DIRECTORY": home, "USER": None, "LOGNAME": None}
        session.run(*command, env=environment, external=True)


@nox.session(venv_backend="venv")
def wheel(session: nox.Session) -> None:
    """Build a wheel from the git URL of the last commit, repair it with auditwheel, and run the main job from it."""
    session.install("auditwheel", "patchelf")
    with tempfile.TemporaryDirectory() as folder:
        session.run("pip", "wheel", "-q", "--no-deps", "--wheel-dir", folder, f"git+file://localhost{TREE}")
        session.run("auditwheel", "repair", "--wheel-dir", f"{folder}/repaired", *Path(folder).glob("*.whl"))
        [repaired] = Path(folder).glob("repaired/*.whl")
        session.install(f"{repaired}[app]")
        session.run("python", "examples/count_words.py", "README.md", *Path("docs/guide").glob("*.md"))
        shutil.copytree(repaired.parent, TREE / "wheelhouse", dirs_exist_ok=True)


def output_of(*command: str) -> str:
    return subprocess.check_output(command, text=True).strip()


def report(lines: list[str]) -> None:
    """Print lines that .ci/run shows even if the stage passes."""
    print(*(f"gate: {line}" for line in lines), sep="\n", flush=True)


def mark_of(session: nox.Session, patterns: list[str]) -> Path:
    """Return the file that exists if a session has passed with these arguments and these contents of files."""
    digest = hashlib.sha256(repr((output_of("python", "-VV"), session.posargs)).encode())
    for path in sorted(path for pattern in [*BUILD_FILES, *patterns] for path in TREE.glob(pattern)):
        digest.update(repr((str(path.relative_to(TREE)), path.read_bytes())).encode())
    (CACHE / "unchanged").mkdir(parents=True, exist_ok=True)
    return CACHE / "unchanged" / f"{session.name}-{digest.hexdigest()}"


def may_leave_out(mark: Path, checks: str) -> bool:
    """Return whether the gate leaves checks out. A stage that was chosen by name, as at night, never does."""
    if "CI_CURRENT_STAGE" not in os.environ or os.environ.get("CI_STAGES") or not mark.exists():
        return False
    report([f"left out {checks}, which have passed with the same code"])
    return True


def cython_modules() -> list[Path]:
    """Return the modules of a release build that are written in Cython, as paths below src without a suffix."""
    sources = sorted(Path("src").rglob("*.pyx"))
    return [source.relative_to("src").with_suffix("") for source in sources if source.stem != "_session_rig"]


def run_readme(session: nox.Session, mark: str, is_verbose: bool = False) -> str:
    """Run the command behind a mark of the README. If ``is_verbose``, return its output with that of the build."""
    readme = Path("README.md").read_text("utf-8")
    [command] = re.findall(rf"^<!-- command: {mark} -->\n```sh\n(.+?)\n```$", readme, re.M | re.S)
    environment = {"PIP_QUIET": "0", "PIP_VERBOSE": "1"} if is_verbose else {}
    return str(session.run("bash", "-euo", "pipefail", "-c", command, env=environment, silent=is_verbose))


def run_as_new_user(session: nox.Session, *scripts: str) -> None:
    """Run the README's two commands and some scripts, and then the costly tests unless CI_QUICK is set."""
    run_readme(session, "main job")
    report([output_of(".venv/bin/python", "-V")])
    test(session)
    for script in scripts:
        session.run(".venv/bin/python", script)
    if not os.environ.get("CI_QUICK"):
        costly(session, "tests/backends")


def run_tests(session: nox.Session, *arguments: str, time_share: float | None = None) -> None:
    """Run pytest. In a nightly stage, it may take ``time_share`` of the time that is left; see tests/budget.py."""
    if time_share:
        arguments += (f"--time-share={time_share}",)
    # Unlike nox, `env` looks for Python in the PATH that the session has set.
    session.run("env", *PYTEST, *arguments, *session.posargs, external=True)


def check_promises(session: nox.Session, *parts: str) -> None:
    """Run parts of tests/releases, none of which may be skipped."""
    session.run("python", "tests/backends/servers.py", "prepare", "etcd-3.5")
    output = str(session.run("python", "tests/releases/check_all", shutil.which("python"), *parts, silent=True))
    report(output.splitlines()[-1:])
    if skipped := re.findall("SKIPPED, NOT CHECKED.*", output):
        session.error("\n".join(skipped))


def app_tests_that_mention(word: str) -> list[str]:
    """Return the files to collect for a marker or a name. Each process of pytest would otherwise import all files."""
    return [str(path) for path in sorted(Path("tests/app").rglob("test_*.py")) if word in path.read_text("utf-8")]


@contextlib.contextmanager
def copy_of_tree(session: nox.Session, build: str | None) -> Iterator[None]:
    """Work in a copy of the sources. The named build reuses the C++ of the release build there."""
    with tempfile.TemporaryDirectory() as folder, session.chdir(folder):
        generated = [".git", ".venv", ".nox", ".*_cache", ".hypothesis", "build", "*.so", "__pycache__", "*.egg-info"]
        shutil.copytree(TREE, folder, symlinks=True, ignore=shutil.ignore_patterns(*generated), dirs_exist_ok=True)
        if build and (TREE / "build/cython-release").exists():
            shutil.copytree(TREE / "build/cython-release", f"build/cython-{build}")
        yield


@contextlib.contextmanager
def special_build(session: nox.Session, build: str, only: str = "", is_quick: bool = False) -> Iterator[None]:
    """Work in a copy of the tree that is compiled with other flags. ``only`` limits the build to one package.

    A quick build interprets the modules that are written in Python, which handle no memory themselves. It also reuses
    the C++ of the release build, so reports name the lines of that and not those of the Cython source.
    """
    with copy_of_tree(session, build if is_quick else None):
        for source in [*Path("src").rglob("*.pyx"), *Path("src/quorate/app").rglob("*.pxd")]:
            if (only and only not in source.parts) or (is_quick and source.with_suffix(".py").exists()):
                source.unlink()
        session.run("python", "setup.py", "-q", "build_ext", "--inplace", env={"QUORATE_BUILD": build})
        session.env["PYTHONPATH"] = "src"
        yield


@contextlib.contextmanager
def installed_release(session: nox.Session, release: str) -> Iterator[str]:
    """Yield a Python with an earlier release, which is built once for each machine, without optimization."""
    interface = output_of("python", "-c", "import sysconfig; print(sysconfig.get_config_var('SOABI'))")
    wheels = CACHE / f"{release}-{interface}"
    with tempfile.TemporaryDirectory() as folder:
        if not list(wheels.glob("*.whl")):
            repository = os.environ.get("CI_REPOSITORY", TREE)
            session.run("git", "-C", repository, "archive", "--prefix=source/", "-o", f"{folder}/source.tar", release)
            session.run("tar", "-xf", f"{folder}/source.tar", "-C", folder)
            setup = Path(folder, "source/setup.py")
            setup.write_text(re.sub(r'"-O[23]"', '"-O0"', setup.read_text()).replace('"-g1"', '"-g0"'))
            if release == LAST_RELEASE:
                session.run("python", TREE / ".ci/reuse_build.py", TREE, setup.parent)
            options = ["--no-deps", "--no-build-isolation", "--wheel-dir", wheels]
            session.run("python", "-m", "pip", "wheel", *options, setup.parent)
        session.run("python", "-m", "venv", "--without-pip", f"{folder}/env")
        python = f"{folder}/env/bin/python"
        libraries = RELEASES[release]["libraries"]
        session.run("python", "-m", "pip", "--python", python, "install", *wheels.glob("*.whl"), *libraries)
        session.env[f"QUORATE_{release.upper()}_PYTHON"] = python  # where tests and scripts look for it
        yield python
