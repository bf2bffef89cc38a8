"""Checks on other Pythons and with other versions of the dependencies. `nox -l` lists them.

Arguments after ``--`` go to pytest: ``nox -s tests-3.14 -- tests/ring``. The checks for every change are in .ci/run.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from pathlib import Path

import nox

nox.needs_version = ">=2025.2.9"
nox.options.sessions = ["tests"]
nox.options.error_on_missing_interpreters = True

TREE = Path(__file__).parent
PROJECT = nox.project.load_toml(TREE / "pyproject.toml")
PYTHONS = ["3.10", "3.11", "3.12", "3.13", "3.14"]
FREE_THREADED = f"{PYTHONS[-1]}t"


def pytest_command(session: nox.Session) -> list[str]:
    return ["pytest", *(session.posargs or ["-n", "auto"])]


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
