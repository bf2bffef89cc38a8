"""The stages of .ci/run, and checks on other Pythons and with other versions of the dependencies. `nox -l` lists them.

The stages use the active environment, which needs Quorate and what ``nox -s tools`` installs. The other sessions create
their own. Arguments after ``--`` go to pytest: ``nox -s tests-3.14 -- tests/ring``.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nox

nox.needs_version = ">=2025.2.9"
nox.options.sessions = ["tests"]
nox.options.error_on_missing_interpreters = True

TREE = Path(__file__).parent
PROJECT = nox.project.load_toml(TREE / "pyproject.toml")
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "quorate")
PYTHONS = ["3.10", "3.11", "3.12", "3.13", "3.14"]
FREE_THREADED = f"{PYTHONS[-1]}t"
RELEASES = {
    "6e297ea": [],
    "0f045d3": ["msgspec", "cronsim", "cryptography", "pytest"],
    "fb1f381": ["msgspec", "cronsim", "pydantic", "prometheus-client", "asyncpg", "pytest"],
    "735118fa": ["msgspec", "cronsim", "pydantic", "prometheus-client", "asyncpg", "pytest"],
    "825cc110": ["msgspec", "cronsim", "pydantic", "prometheus-client", "asyncpg", "pytest", "fastapi", "httpx"],
    "d0edf7ed": [
        *("msgspec", "cronsim", "asyncpg", "pytest", "fastapi", "httpx"),
        *("sqlalchemy[asyncio]", "psycopg[binary,pool]", "django", "django-tasks"),
    ],
    "60881cc4": ["msgspec", "cronsim", "asyncpg", "pytest", "django", "django-tasks"],
    "8ff98b20": ["msgspec", "cronsim", "asyncpg", "pytest"],
}
"""The releases whose programs, data and clusters must keep working, with the libraries that their workers need."""
LAST_RELEASE = list(RELEASES)[-1]
SERVERS = ["zookeeper-3.8", "etcd-3.5", "etcd-3.4", "consul-1.8"]
"""The servers of tests/backends. The client must refuse etcd 3.4."""
SANITIZED = {
    "": "fuzz store storage",
    "app": "core/test_wire.py core/test_compiled_calls.py model/test_components.py runtime/test_call_life.py "
    "state/test_pipelined_calls.py",
    "client": "test_hostile_nodes.py test_remote.py test_dropped_clients.py test_background.py",
    "node": "test_unknown_peers.py test_clients_wire.py test_completions.py test_local_requests.py "
    "test_client_sessions.py test_client_session_rules.py test_snapshots.py test_secret.py",
    "raft": "test_bad_input.py test_log.py test_memory.py",
    "recipes": "test_lock.py test_queue.py test_callbacks.py",
    "ring": "test_ring_value.py test_places.py test_ketama.py test_threads.py",
}
"""Tests in which compiled code gets bytes from outside, threads meet, or memory changes its owner. The other tests call
the same code in the same ways."""
ALL_TIERS = "not (slow or long)"
IN_GATE = "not (repetition or slow or long)"
"""Expressions for ``pytest -m``. tests/tiers.py explains the tiers."""

stage = nox.session(venv_backend="none")


# The stages of the gate


@stage
def tools(session: nox.Session) -> None:
    """Install what the stages need into the active environment, except Quorate. With `-- lint`, only the linters."""
    extras = PROJECT["project"]["optional-dependencies"]
    requirements = [*PROJECT["build-system"]["requires"], *PROJECT["project"]["dependencies"]]
    requirements += [*extras["test"], *extras["docs"], *extras["lint"], "build", "coverage"]
    requirements.append("uvloop")  # not in the extra `test`, so that the default tests cover asyncio's own loop
    requirements.append("playwright")  # mypy checks tools/console_screenshots.py against it
    requirements.append("pebble")  # without it, the checks of release d0edf7ed skip the child processes
    if session.posargs == ["lint"]:
        requirements = extras["lint"]
    session.run("python", "-m", "pip", "install", "--no-compile", *requirements)


@stage
def lint(session: nox.Session) -> None:
    """Check style and formatting, and look for unused names and imports in the Cython."""
    session.run("ruff", "check", "--no-cache", ".")
    session.run("ruff", "format", "--no-cache", "--check", ".")
    session.run("python", "tools/lint_cython.py")


@stage
def types(session: nox.Session) -> None:
    """Run mypy, and compare the stubs with the installed compiled modules."""
    session.run("mypy", "--strict", "--cache-dir", CACHE / "mypy")
    sources = sorted(path.relative_to(TREE / "src") for path in (TREE / "src").rglob("*.pyx"))
    options = ["--mypy-config-file", TREE / "pyproject.toml", "--allowlist", TREE / ".ci/stubtest-allowlist"]
    with tempfile.TemporaryDirectory() as folder, session.chdir(folder):
        modules = [".".join(path.with_suffix("").parts) for path in sources if path.stem != "_session_rig"]
        session.run("python", "-m", "mypy.stubtest", *options, "--ignore-unused-allowlist", *modules)


@stage
def docs(session: nox.Session) -> None:
    """Build the manual without a warning."""
    with tempfile.TemporaryDirectory() as folder:
        session.run("python", "-m", "sphinx", "-W", "--keep-going", "-n", "-q", "-b", "html", "docs", folder)


@stage
def examples(session: nox.Session) -> None:
    """Run the examples of the manual that the default tests leave out."""
    run_tests(session, "-m", "slow", "tests/package/test_manual.py")


@stage
def package(session: nox.Session) -> None:
    """Check the contents of the wheel and the sdist, and use the wheel where there is no compiler."""
    with tempfile.TemporaryDirectory() as dist, tempfile.TemporaryDirectory() as bare:
        session.run("python", "-m", "build", "--no-isolation", "--sdist", "--wheel", "--outdir", dist, ".")
        # The last three need Cython, a recent setuptools, ruff and cython-lint, so the default tests skip them.
        files = [f"tests/package/test_{name}.py" for name in ("artifacts", "setup", "sync_faces", "linters")]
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


@stage
def releases(session: nox.Session) -> None:
    """Check that the programs, data and interface of each earlier release still work."""
    with tempfile.TemporaryDirectory() as folder, session.chdir(folder):
        shutil.copytree(TREE / "tests/releases", folder, dirs_exist_ok=True)
        Path("compat").symlink_to("6e297ea")  # later releases use the scripts of the first one under this name
        if unlisted := {path.name for path in (TREE / "tests/releases").iterdir() if path.is_dir()} - set(RELEASES):
            session.error(f"tests/releases has {', '.join(sorted(unlisted))}: add it to RELEASES in noxfile.py")
        for release in RELEASES:
            session.run("sha256sum", "--check", "--strict", "--quiet", f"{release}.sha256")  # the files never change
            if "SKIPPED" in run_and_report(session, f"{folder}/{release}/check_all", active_python()):
                session.error(f"checks of release {release} were skipped: install PostgreSQL")


@stage
def upgrades(session: nox.Session) -> None:
    """Replace the running nodes and workers of the last release, one at a time, and kill relays meanwhile."""
    script = str(TREE / "tests/releases" / LAST_RELEASE / "check_mixed.py")
    with installed_release(session, LAST_RELEASE) as old_python:
        mixed = [script, old_python, active_python()]
        run_scripts(session, mixed, [*mixed, "--postgres"], ["tests/nightly/arrivals", old_python, "--kills=3"])
        run_tests(session, "tests/node/test_earlier_release.py", "-m", "slow", QUORATE_8FF98B20_PYTHON=old_python)


@stage
def apps(session: nox.Session) -> None:
    """Run the quick tests of calls, messages and workflows again: on uvloop, and with their state in PostgreSQL."""
    run_variants(session, f"not costly and {IN_GATE}", *app_tests_that_mention("portable"))
    run_tests(session, *app_tests_that_mention("uvloop"), "-k", "uvloop", "-n", "0")  # `quorate app run` chooses it


@stage
def backends(session: nox.Session) -> None:
    """Run the tests with real ZooKeeper, etcd, Consul and PostgreSQL servers."""
    session.run("python", "tests/backends/servers.py", "prepare", *SERVERS)
    run_tests(session, *(session.posargs or ["tests/backends", "tests/postgres", "-m", IN_GATE]))


@stage
def instrument(session: nox.Session) -> None:
    """Compile with the sanitizers ahead of the stage `sanitize`, which finds the results in ccache."""
    with special_build(session, "sanitize", is_quick=True):
        pass


@stage
def sanitize(session: nox.Session) -> None:
    """Run tests of the compiled code under AddressSanitizer and UndefinedBehaviorSanitizer."""
    with special_build(session, "sanitize", is_quick=True):
        run_sanitized(session, IN_GATE)


# The stages of .ci/nightly


@stage
def repetitions(session: nox.Session) -> None:
    """Run all cases where the gate runs a sample, and all portable tests on uvloop and on PostgreSQL."""
    session.run("python", "tests/backends/servers.py", "prepare", *SERVERS)
    run_tests(session, "-m", ALL_TIERS)
    run_variants(session, ALL_TIERS, "tests/app")


@stage
def slow(session: nox.Session) -> None:
    """Run the slow tests, in which nodes and workers are killed, upgraded and overloaded."""
    session.run("python", "-m", "pip", "install", "celery", "basedpyright", "playwright")
    session.run("python", "tests/backends/servers.py", "prepare", *SERVERS)
    with contextlib.ExitStack() as stack:
        pythons = {
            f"QUORATE_{release.upper()}_PYTHON": stack.enter_context(installed_release(session, release))
            for release in ("0f045d3", "fb1f381", "735118fa", "825cc110", "60881cc4", "8ff98b20")
        }
        if session.posargs:
            run_tests(session, "-m", "slow", *session.posargs, **pythons)
        else:
            run_tests(session, "-m", "slow and not exclusive", **pythons)
            run_tests(session, "-m", "exclusive", "-n", "0")


@stage
def history(session: nox.Session) -> None:
    """Upgrade the releases before the last while they run, and a backlog of 0.5. Building takes most of the time."""
    upgrade_from(session, "6e297ea", "check_upgrade.py", [])
    upgrade_from(session, "0f045d3", "check_mixed.py", [])
    upgrade_from(session, "fb1f381", "check_mixed.py", [], ["--postgres"])
    upgrade_from(session, "735118fa", "check_mixed.py", [], ["--postgres"])
    upgrade_from(session, "825cc110", "check_mixed.py", [], ["--postgres"])
    upgrade_from(session, "d0edf7ed", "check_mixed.py", [], ["--postgres"])
    upgrade_from(session, "60881cc4", "check_mixed.py", [], ["--postgres"])
    with installed_release(session, "d0edf7ed") as old_python:
        for options in [], ["--postgres"]:
            run_and_report(session, "python", "tests/nightly/queue_upgrade", old_python, *options)
    with installed_release(session, "60881cc4") as old_python:
        run_scripts(session, *(["tests/nightly/arrivals", old_python, *options] for options in ([], ["--postgres"])))


@stage
def sanitize_all(session: nox.Session) -> None:
    """Like `sanitize`, but with the repetitions, the compiled Python modules, and Cython's lines in the reports."""
    with special_build(session, "sanitize"):
        run_sanitized(session, ALL_TIERS)


@stage
def debug(session: nox.Session) -> None:
    """Test the debug build, which checks heavy invariants, can reintroduce known bugs, and waits with poll(2)."""
    with special_build(session, "debug"):
        run_tests(session, "tests/raft", "tests/testing/test_simulation.py")
        session.run("python", "-c", "from quorate.node._node import poller_kind; assert poller_kind() == 'poll'")
        files = [f"tests/node/test_{name}.py" for name in ("cluster", "unknown_peers", "clients_wire")]
        run_tests(session, *files, "tests/client/test_remote.py")


@stage
def coverage(session: nox.Session) -> None:
    """Check that coverage.py sees compiled lines. Line tracing is slow, so this builds only the ring."""
    with special_build(session, "coverage", only="ring"):
        Path(".coveragerc").write_text("[run]\nplugins = Cython.Coverage\nsource = quorate\n")
        session.run("coverage", "run", "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "tests/ring")
        report = str(session.run("coverage", "report", "--include", "*.pyx,*.pxi", silent=True))
        if not re.search(r"\.px[ix] +\d+ +\d+ +[1-9]\d*%", report):
            session.error(f"coverage.py saw no compiled line:\n{report}")


@stage
def postgres(session: nox.Session) -> None:
    """Test the oldest and the newest PostgreSQL as the store and alone, with a minute for each run of torture."""
    with installed_release(session, "60881cc4") as old_python:
        environment = {"MINUTES": "1", "CI_CURRENT_STAGE": None, "QUORATE_60881CC4_PYTHON": old_python}
        session.run("tests/nightly/postgres", *session.posargs, env=environment)


def active_python() -> str:
    return shutil.which("python") or "python"


def output_of(*command: str) -> str:
    return subprocess.check_output(command, text=True).strip()


def run_and_report(session: nox.Session, *command: str) -> str:
    """Run a command and return its output, which .ci/run shows even if the stage passes."""
    output = str(session.run(*command, silent=True))
    print(*(f"gate: {line}" for line in output.splitlines()), sep="\n", flush=True)
    return output


def upgrade_from(session: nox.Session, release: str, script: str, *variants: list[str]) -> None:
    """Run the upgrade script of a release with each list of options."""
    with installed_release(session, release) as old_python:
        command = [str(TREE / "tests/releases" / release / script), old_python, active_python()]
        run_scripts(session, *([*command, *options] for options in variants))


def run_scripts(session: nox.Session, *commands: list[str]) -> None:
    """Run Python scripts with their arguments. They mostly wait, so they overlap."""
    with ThreadPoolExecutor() as pool:
        for run in [pool.submit(run_and_report, session, "python", *command) for command in commands]:
            run.result()


def run_tests(session: nox.Session, *arguments: str, **environment: str) -> None:
    """Run tests on all cores. pytest-benchmark would warn about xdist, and warnings are errors."""
    options = ["-q", "--maxfail=10", "-n", "auto", "-p", "no:cacheprovider", "-p", "no:benchmark"]
    session.run("python", "-m", "pytest", *options, *arguments, env=environment)


def app_tests_that_mention(word: str) -> list[str]:
    """Return the files to collect for a marker or a name. Each process of pytest would otherwise import all files."""
    return [str(path) for path in sorted(Path("tests/app").rglob("test_*.py")) if word in path.read_text("utf-8")]


def run_variants(session: nox.Session, markers: str, *paths: str) -> None:
    for variant in ("--loop=uvloop", "--store=postgres"):
        run_tests(session, *paths, "-m", f"portable and {markers}", variant)


def run_sanitized(session: nox.Session, markers: str) -> None:
    # The runtimes must be the first libraries of the process, and libstdc++ with them: they intercept C++ exceptions.
    libraries = [output_of("g++", f"-print-file-name=lib{name}.so") for name in ("asan", "ubsan", "stdc++")]
    environment = {"LD_PRELOAD": " ".join(libraries), "PYTHONMALLOC": "malloc", "QUORATE_HYPOTHESIS": "short"}
    environment |= {"ASAN_OPTIONS": "detect_leaks=0", "UBSAN_OPTIONS": "print_stacktrace=1"}
    files = [os.path.join("tests", folder, name) for folder, names in SANITIZED.items() for name in names.split()]
    session.run("python", "-c", "import quorate.testing._session_rig", env=environment)  # or its tests would skip
    run_tests(session, "-m", markers, *(session.posargs or files), **environment)


@contextlib.contextmanager
def special_build(session: nox.Session, build: str, only: str = "", is_quick: bool = False) -> Iterator[None]:
    """Work in a copy of the tree that is compiled with other flags. ``only`` limits the build to one package.

    A quick build interprets the modules that are written in Python, which handle no memory themselves. It also reuses
    the C++ of the release build, so reports name the lines of that and not those of the Cython source.
    """
    with tempfile.TemporaryDirectory() as folder, session.chdir(folder):
        generated = [".git", ".venv", ".nox", ".*_cache", "build", "*.so", "__pycache__"]
        generated += [".hypothesis", "*.egg-info", "quorate-[0-9]*"]  # other stages may be writing these
        shutil.copytree(TREE, folder, ignore=shutil.ignore_patterns(*generated), dirs_exist_ok=True)
        if is_quick and (TREE / "build/cython-release").exists():
            shutil.copytree(TREE / "build/cython-release", f"build/cython-{build}")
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
        session.run("python", "-m", "pip", "--python", python, "install", *wheels.glob("*.whl"), *RELEASES[release])
        yield python


# Other Pythons, dependencies and ways to install


def pytest_command(session: nox.Session) -> list[str]:
    return ["pytest", "-m", ALL_TIERS, *(session.posargs or ["-n", "auto"])]


def run_main_job(session: nox.Session, url: str) -> None:
    """Run the README's main job in an empty environment, with Quorate installed from a URL."""
    readme = (TREE / "README.md").read_text(encoding="utf-8")
    job = re.search(r"<!-- command: main job -->\n```sh\n.*?pip install '?\.(\[.*?\])?'? && (.*?)\n```", readme, re.S)
    if job is None:
        session.error("README.md has no main job of the form 'pip install . && COMMAND'")
    extras, command = job.groups("")
    with tempfile.TemporaryDirectory() as folder:
        session.run("python", "-m", "venv", folder)
        session.run(f"{folder}/bin/pip", "install", "-q", f"quorate{extras} @ {url}", external=True)
        session.run("bash", "-ec", f'. "$0/bin/activate"; {command}', folder, external=True)


@nox.session(python=PYTHONS)
def tests(session: nox.Session) -> None:
    """Run the default tests."""
    session.install(".[test]")
    session.run(*pytest_command(session))


@nox.session(python=FREE_THREADED)
def free_threaded(session: nox.Session) -> None:
    """Run the default tests and a stress of shared clients and rings without the GIL."""
    session.install(".[test]")
    session.run(*pytest_command(session))
    session.run("python", "tests/nightly/shared_objects")


@nox.session(python=PYTHONS[0])
def lowest(session: nox.Session) -> None:
    """Build and run the default tests with the lowest declared version of each dependency."""
    session.install("uv")
    requirements = ["-r", "pyproject.toml", "--extra=test", "--extra=etcd", *PROJECT["build-system"]["requires"]]
    session.run("uv", "pip", "install", "--upgrade", "--resolution=lowest-direct", *requirements)
    session.install("--no-deps", "--no-build-isolation", ".")
    session.run(*pytest_command(session))


@nox.session(python=PYTHONS[-1])
def unprivileged(session: nox.Session) -> None:
    """Run the default tests without root. Root becomes `nobody`, who must be able to read Python and this tree."""
    session.install(".[test]")
    command = [*pytest_command(session), "-p", "no:cacheprovider", "-p", "no:benchmark"]  # both write to the tree
    with tempfile.TemporaryDirectory() as home:
        if os.geteuid() == 0:
            shutil.chown(home, "nobody")
            command = ["setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups", *command]
        environment = {"HOME": home, "HYPOTHESIS_STORAGE_DIRECTORY": home, "USER": None, "LOGNAME": None}
        session.run(*command, env=environment, external=True)


@nox.session
def long(session: nox.Session) -> None:
    """Repeat the tests that have random input with many more seeds and examples."""
    session.install(".[test]")
    session.run(*pytest_command(session), "-m", "long or hypothesis", env={"QUORATE_HYPOTHESIS": "long"})


@nox.session(python=[*PYTHONS, FREE_THREADED])
def wheel(session: nox.Session) -> None:
    """Build a wheel into wheelhouse/, check it with auditwheel, and run the main job from it."""
    session.install("auditwheel", "patchelf")
    with tempfile.TemporaryDirectory() as folder:
        session.run("pip", "wheel", "-q", "--no-deps", "--wheel-dir", folder, ".")
        [built] = Path(folder).glob("*.whl")
        session.run("auditwheel", "repair", "--wheel-dir", f"{folder}/repaired", built)
        [repaired] = Path(folder).glob("repaired/*.whl")
        run_main_job(session, repaired.as_uri())
        shutil.copytree(repaired.parent, TREE / "wheelhouse", dirs_exist_ok=True)


@nox.session
def git_url(session: nox.Session) -> None:
    """Install the last commit from a git URL, and run the main job."""
    run_main_job(session, TREE.as_uri().replace("file://", "git+file://localhost", 1))  # older pips need a host
