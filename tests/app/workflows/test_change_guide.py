"""The guide to changing a workflow is followed with its code and commands, and with workers in their own processes."""

import asyncio
import contextlib
import json
import runpy
import shlex
import textwrap
from pathlib import Path

import pytest

from cli.running import PATIENCE, Command, invoke, until
from package.pages import blocks
from quorate.testing import replay

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[3] / "docs/guide/change-a-workflow.md"


def read_blocks(language):
    return [block.text for block in blocks(PAGE.read_text(encoding="utf-8")) if block.language == language]


def replace_once(text, old, new):
    assert text.count(old) == 1, old
    return text.replace(old, new)


def read_versions():
    """Return the text of ``shop.py`` by version. Version "4-by-id" has the condition that names ``o2``."""
    first, order, patched, unpatched, by_id = read_blocks("python")
    second = replace_once(first, "@dataclass\nclass Order:\n    cents: int\n", order)
    sources = {"1": first, "2": second}
    for version, steps in ("3", unpatched), ("4", patched), ("4-by-id", by_id):
        sources[version] = replace_once(second, "        await self.charge(order)\n", textwrap.indent(steps, 8 * " "))
    return {version: replace_once(text, 'version="1"', f'version="{version}"') for version, text in sources.items()}


class Shop:
    """The reader's terminals. Each version has its own folder, so that Python cannot use another one's bytecode."""

    def __init__(self, url, folder, stack):
        self.url, self.root, self.stack = url, folder, stack
        self.sources, self.folder, self.worker, self.output = read_versions(), None, None, []

    def edit(self, version):
        self.folder = self.root / version
        self.folder.mkdir(exist_ok=True)
        (self.folder / "shop.py").write_text(self.sources[version], encoding="utf-8")

    def line_of(self, code):
        lines = (self.folder / "shop.py").read_text(encoding="utf-8").splitlines()
        return f"shop.py:{next(number for number, line in enumerate(lines, 1) if code in line)}"

    def deploy(self):
        """Start a worker of the edited version, and then stop the old one."""
        worker = self.stack.enter_context(Command("app", "run", "shop:app", cwd=self.folder, QUORATE_URL=self.url))
        worker.line("worker started")
        if self.worker is not None:
            self.stop()
        self.worker = worker

    def stop(self):
        assert self.worker.end() == 0
        self.output += self.worker.lines()

    def run(self, command, code=0):
        program, *words = shlex.split(command)
        assert program == "quorate"
        result = invoke(*words, "--timeout=30", cwd=self.folder, QUORATE_URL=self.url)
        assert code in (None, result.exit_code), result.output
        return result

    def json(self, command, code=0):
        return json.loads(self.run(f"{command} --json", code).stdout)

    def await_run(self, id, status, waits=()):
        def has_arrived():
            run = self.json(f"quorate app runs show shop Checkout {id}")["status"]
            return (run["status"], run["waits"]) == (status, list(waits))

        until(has_arrived, PATIENCE)

    def await_health(self, status, *kinds, text=""):
        def has_arrived():
            health = self.json("quorate app status shop", code=None)["apps"][0]["health"]
            reasons = [reason["kind"] for reason in health["reasons"] if text in reason["text"]]
            return (health["status"], reasons) == (status, list(kinds))

        until(has_arrived, PATIENCE)

    def printed(self, *words):
        """Return the lines of stopped workers that begin with these words."""
        return [line for line in self.output if tuple(line.split()[: len(words)]) == words]


@pytest.fixture
def shop(url, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Shop(url, tmp_path, stack)


def test_reader_deploys_four_versions_and_repairs_a_run(shop):
    start_o1, check, start_o2, show_o2, resume_o2 = "".join(read_blocks("sh")).splitlines()

    def check_runs(code):
        return {group["outcome"]: group["ids"] for group in shop.json(check, code)["groups"]}

    def replay_o1():
        asyncio.run(replay(runpy.run_path(str(shop.folder / "shop.py"))["Checkout"], journal))

    shop.edit("1")
    shop.deploy()
    shop.run(start_o1)
    shop.await_run("o1", "running", ["signal packed"])
    journal = shop.run("quorate app runs journal shop Checkout o1").stdout

    # A safe change
    shop.edit("2")
    assert shop.run(check).stdout == "0 of 1 open run would be stuck\n"
    replay_o1()
    shop.deploy()
    shop.await_health("healthy")

    # A bad deployment
    shop.edit("3")
    assert check_runs(code=1) == {"becomes_stuck": ["o1"]}
    with pytest.raises(AssertionError, match="does not match the journal"):
        replay_o1()
    shop.deploy()
    forecast = f"1 waiting run that version 3 would leave stuck at {shop.line_of('self.screen(')}"
    shop.await_health("needs attention", "runs_would_be_stuck", text=forecast)
    shop.await_run("o1", "running", ["signal packed"])

    # Repair it
    shop.run(start_o2)
    shop.await_run("o2", "running", ["signal packed"])
    assert check_runs(code=1) == {"becomes_stuck": ["o1"]}
    shop.edit("4-by-id")
    assert check_runs(code=0) == {}
    shop.edit("4")
    assert check_runs(code=1) == {"becomes_stuck": ["o2"]}
    shop.deploy()
    assert "is not stuck" in shop.run(f"{resume_o2} --yes".replace("o2", "o1"), code=2).stderr

    assert "screen" in shop.run(show_o2).stdout
    question = shop.run(resume_o2, code=2).stderr
    assert [line.split()[:3] for line in question.splitlines() if line[:1].isdigit()] == [
        ["1", "step", "screen"],
        ["2", "step", "charge"],
    ]
    shop.run(f"{resume_o2} --yes")
    shop.await_run("o2", "running", ["signal packed"])
    shop.await_health("healthy")

    for id in "o1", "o2":
        shop.run(f"quorate app runs signal shop Checkout {id} packed true")
        shop.await_run(id, "completed")
    shop.stop()
    assert len(shop.printed("charging", "o1")) == 1
    assert shop.printed("screening") == ["screening o2", "screening o2"]
    first_charge, second_charge = shop.printed("charging", "o2")
    assert first_charge != second_charge  # each line ends with the id of its step
