"""Builds of a workflow are checked, deployed as worker processes, and repaired, all with the command line."""

import contextlib
import json
import os
import pty
import subprocess

import pytest

from app.admin.conftest import on_every_store
from app.support.paths import APPS
from cli.running import PATIENCE, QUORATE, Command, until
from python_path import python_path

pytestmark = pytest.mark.slow


def line_of(code):
    lines = (APPS / "deployed_app.py").read_text().splitlines()
    return f"deployed_app.py:{next(number for number, line in enumerate(lines, 1) if code in line)}"


class Shop:
    """The app of ``deployed_app.py``, with at most one worker."""

    def __init__(self, shell, store, folder, stack):
        self.shell, self.folder, self.stack, self.worker = shell, folder, stack, None
        self.environment = {"QUORATE_URL": shell.url, "QUORATE_APP_STORE": store, "PYTHONPATH": python_path(APPS)}

    def start(self, build):
        command = Command("app", "run", "deployed_app:app", cwd=self.folder, BUILD=build, **self.environment)
        self.worker = self.stack.enter_context(command)

    def stop(self):
        assert self.worker.end() == 0

    def deploy(self, build):
        if self.worker is not None:
            self.stop()
        self.start(build)
        until(lambda: self.shell.run("runs list shop", code=None).stdout.count("Checkout"), PATIENCE)

    def run(self, *words, code=0, stdin=subprocess.DEVNULL, **environment):
        result = subprocess.run(
            [*QUORATE, "app", *words, "--timeout=30"], cwd=self.folder, stdin=stdin, capture_output=True, text=True,
            env={**os.environ, **self.environment, **environment}, timeout=2 * PATIENCE, check=False,
        )  # fmt: skip
        assert result.returncode == code, result.stdout + result.stderr
        return result

    def check(self, build, *options, code, **environment):
        return self.run("runs", "check", "deployed_app:app", *options, code=code, BUILD=build, **environment)

    def foretell(self, build, *, code):
        groups = json.loads(self.check(build, "--json", code=code).stdout)["groups"]
        return {group["outcome"]: group["ids"] for group in groups}

    def order(self, id):
        """Start a run, and let it go on until it has charged."""
        self.run("call", "deployed_app:app", "Checkout", id, "start", "5")
        self.shell.run("runs signal shop Checkout", id, "approved", "true")
        until(lambda: self.status(id)["waits"] == ["signal paid"], PATIENCE)

    def status(self, id):
        return self.shell.json("runs show shop Checkout", id)["status"]

    def pay(self, id, outcome):
        self.shell.run("runs signal shop Checkout", id, "paid", "true")
        until(lambda: self.status(id)["status"] == outcome, PATIENCE)

    def health_becomes(self, *kinds):
        """Wait until health has exactly these reasons, and return their texts."""
        reasons = []

        def has_them():
            reasons[:] = self.shell.json("status shop", code=None)["apps"][0]["health"]["reasons"]
            return [reason["kind"] for reason in reasons] == list(kinds)

        until(has_them, PATIENCE)
        return " ".join(reason["text"] for reason in reasons)

    @property
    def effects(self):
        return (self.folder / "effects").read_text().splitlines()


@pytest.fixture
def shop(shell, store, tmp_path):
    with contextlib.ExitStack() as stack:
        shop = Shop(shell, store, tmp_path, stack)
        shop.deploy("first")
        shop.order("old")
        yield shop


@on_every_store
def test_step_that_was_deployed_without_a_patch_is_foretold_and_repaired(shop, shell):
    assert shop.foretell("first", code=0) == shop.foretell("patched", code=0) == {}
    assert shop.foretell("unpatched", code=1) == {"becomes_stuck": ["old"]}

    shop.deploy("unpatched")
    text = shop.health_becomes("runs_would_be_stuck")
    assert f"1 waiting run that version unpatched would leave stuck at {line_of('self.screen()')}" in text
    assert shop.status("old")["status"] == "running"
    shop.order("new")
    assert shop.foretell("first", code=1) == shop.foretell("patched", code=1) == {"becomes_stuck": ["new"]}

    shop.deploy("patched")
    assert f"patched would leave stuck at {line_of('self.charge(')}" in shop.health_becomes("runs_would_be_stuck")
    shop.pay("old", "completed")
    shop.pay("new", "stuck")
    shop.health_becomes("runs_stuck")
    assert shop.foretell("patched", code=1) == {"stays_stuck": ["new"]}
    assert shop.foretell("unpatched", code=0) == {"stuck_but_matches": ["new"]}

    resume = "runs", "resume", "shop", "Checkout", "new", "--from-step=3"
    refusal = shop.run(*resume, code=2).stderr
    assert [line.split()[:3] for line in refusal.splitlines()[3:5]] == [
        ["3", "step", "screen"],
        ["4", "step", "charge"],
    ]
    assert "pass --yes" in refusal
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
        keys.write(b"n\n")
        shop.run(*resume, stdin=stdin, code=1)
        assert shop.status("new")["status"] == "stuck"
        keys.write(b"y\n")
        assert shop.run(*resume, stdin=stdin).stdout == "resumed Checkout new from step 3\n"
    until(lambda: shop.status("new")["status"] == "completed", PATIENCE)
    shop.health_becomes()
    assert "was stuck, resumed from step 3" in shell.run("runs show shop Checkout new").stdout
    assert [effect for effect in shop.effects if effect != "lifespan"] == [
        "reserve old", "charge old", "reserve new", "screen new", "charge new", "screen new", "charge new",
    ]  # fmt: skip


def test_check_has_no_effect_and_needs_no_worker(shop):
    shop.stop()
    before = shop.effects
    result = shop.check("noisy", "--json", code=0)
    assert json.loads(result.stdout) == {
        "open": 1, "would_be_stuck": 0, "would_ignore": 0, "unchecked": 0, "groups": []
    }  # fmt: skip
    assert "logged" not in result.stderr
    assert shop.foretell("removed", code=1) == {"undeclared": ["old"]}
    assert shop.effects == before


def test_check_names_what_it_cannot_replay(shop):
    assert "reads the resource limit" in shop.check("resource", code=3).stdout
    for build, code in ("blocks", "time.sleep"), ("loops", "while True"):
        text = shop.check(build, "--replay-timeout=0.2", code=1).stderr
        assert f"Checkout 'old' has blocked for 0.2 s at {line_of(code)}" in text
    for options in (), ("--json",):
        text = shop.check("raises", *options, code=1).stdout
        assert "[red]" in text
        assert text.replace("\n", "").isprintable()
    assert "'nowhere' not found" in shop.run("runs", "check", "nowhere:app", code=2).stderr
    assert "expected MODULE:APP" in shop.run("runs", "check", "shop", code=2).stderr
    assert "'other' has never run in this cluster" in shop.check("first", code=2, APP_NAME="other").stderr


def test_code_that_kills_the_worker_in_its_check_is_given_up_and_named(shop, shell):
    shop.stop()
    for _ in range(3):
        shop.start("exits")
        assert shop.worker.process.wait(PATIENCE) == 7
    shop.start("exits")
    assert "replayed 'old'" in shop.worker.line("are not checked")
    until(lambda: "replayed 'old'" in shop.health_becomes("unknown"), PATIENCE)
    shell.run("runs end shop Checkout old --yes")
    shop.health_becomes()
