"""The pipeline example passes its own tests, starts with one command, and streams to a browser through kills."""

import contextlib
import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from app.support.type_checks import run_mypy
from cli.running import PATIENCE, Command, until
from console.test_browser import page
from package.pages import blocks, reserved_ports
from python_path import python_path
from quorate.testing import ProcessCluster

__all__ = ["page"]

TREE = Path(__file__).parents[2]
EXAMPLE = TREE / "examples" / "pipeline"
PATHS = python_path(EXAMPLE)

RECORD = """
window.seen = [];
const Original = EventSource;
window.EventSource = function (url) {
    const source = new Original(url);
    for (const name of url.endsWith("tokens") ? ["message", "retried"] : []) {
        source.addEventListener(name, (event) => seen.push([name, Number(event.lastEventId)]));
    }
    return source;
};
"""


def run(*arguments):
    result = subprocess.run([sys.executable, "-m", *arguments], cwd=EXAMPLE, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_excerpts_match_the_example():
    pages = (TREE / "docs/guide" / name for name in ("limits.md", "progress.md"))
    guide = [block for path in pages for block in blocks(path.read_text(encoding="utf-8"))]
    for name in "pipeline.py", "page.html":
        source = " ".join((EXAMPLE / name).read_text(encoding="utf-8").split())
        excerpts = [" ".join(block.text.split()) for block in guide if block.mark == f"not run: a part of {name}"]
        assert excerpts
        assert [excerpt for excerpt in excerpts if excerpt not in source] == []


def test_example_passes_its_own_tests():
    run("pytest", "-q", "-p", "no:cacheprovider", "test_pipeline.py")


@pytest.mark.slow
def test_example_passes_strict_type_checks(tmp_path):
    result = run_mypy(tmp_path, EXAMPLE, "--config-file=", ".")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
def test_one_command_starts_a_page_on_which_an_import_fails_is_resumed_and_is_approved(tmp_path, page):
    server = [sys.executable, "-m", "uvicorn", "web:api", "--port=0"]
    with (
        reserved_ports(3) as port,
        Command("up", f"--port={port}", "--", *server, cwd=tmp_path, PYTHONPATH=PATHS) as up,
    ):
        address = up.line("Uvicorn running on").partition("running on ")[2].split()[0]
        page.goto(address)
        page.get_by_label("Text").fill("a harbor\nun café")
        page.get_by_role("button", name="Upload").click()
        page.get_by_role("button", name="Resume").wait_for()
        httpx.post(f"{address}/provider/fix", timeout=PATIENCE, trust_env=False).raise_for_status()
        page.get_by_role("button", name="Resume").click()
        page.get_by_role("button", name="Approve").click()
        page.get_by_text("completed").wait_for()
        until(lambda: page.inner_text("#summary").split() == ["About:", "harbor", "café"])
        page.goto("about:blank")
        up.process.terminate()
        up.process.wait(PATIENCE)


@pytest.mark.slow
def test_browser_gets_every_item_once_and_in_order_across_a_killed_worker_and_web_server(tmp_path, page):
    spec = importlib.util.spec_from_file_location("pipeline_provider", EXAMPLE / "provider.py")
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    words = [f"word{number}" for number in range(40)]

    def start_worker():
        worker = stack.enter_context(Command("app", "run", "pipeline:app", cwd=EXAMPLE, **variables))
        worker.line("worker started")
        return worker.process

    def start_server():
        command = [sys.executable, "-m", "uvicorn", "web:api", f"--port={port}", "--log-level=error"]
        server = stack.enter_context(subprocess.Popen(command, cwd=EXAMPLE, env=os.environ | variables))
        stack.callback(server.kill)
        until(is_serving)
        return server

    def is_serving():
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(address, timeout=PATIENCE, trust_env=False).is_success

    with ProcessCluster(1) as cluster, reserved_ports(1) as port, contextlib.ExitStack() as stack:
        provider = module.Provider(seconds=0.05)
        variables = {"QUORATE_URL": cluster.url, "PROVIDER_URL": stack.enter_context(provider.serve())}
        address, worker = f"http://127.0.0.1:{port}", start_worker()
        server = start_server()
        page.add_init_script(RECORD)
        page.goto(address)
        page.get_by_label("Text").fill("\n".join(words))
        page.get_by_role("button", name="Upload").click()
        page.locator("#token-3").wait_for()
        worker.kill()
        start_worker()
        page.wait_for_function("seen.some(([name]) => name === 'retried') && seen.at(-1)[0] === 'message'")
        server.kill()
        server.wait()
        start_server()
        page.get_by_role("button", name="Approve").click()
        page.get_by_text("completed").wait_for()
        until(lambda: page.inner_text("#summary").split() == ["About:", *words])
        seen = page.evaluate("seen")
        assert [number for _, number in seen] == list(range(1, len(seen) + 1))
        assert len(seen) > len(words) + 4
