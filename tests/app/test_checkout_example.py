"""The checkout example passes its own tests, starts with one command, and is quoted by its guide as it is."""

import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from app.support.type_checks import run_mypy
from cli.running import PATIENCE, Command, until
from package.pages import blocks, reserved_ports
from python_path import python_path

TREE = Path(__file__).parents[2]
EXAMPLE = TREE / "examples" / "checkout"


def run(*arguments):
    result = subprocess.run([sys.executable, "-m", *arguments], cwd=EXAMPLE, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_excerpts_match_the_example():
    pages = (TREE / "docs/guide" / name for name in ("workflows.md", "test-a-workflow.md"))
    guide = [block for path in pages for block in blocks(path.read_text(encoding="utf-8"))]
    for name in "checkout.py", "web.py", "test_checkout.py":
        source = " ".join((EXAMPLE / name).read_text(encoding="utf-8").split())
        excerpts = [" ".join(block.text.split()) for block in guide if block.mark == f"not run: a part of {name}"]
        assert excerpts
        assert [excerpt for excerpt in excerpts if excerpt not in source] == []


def test_example_passes_its_own_tests():
    run("pytest", "-q", "-p", "no:cacheprovider", "test_checkout.py")


@pytest.mark.slow
def test_example_passes_strict_type_checks(tmp_path):
    result = run_mypy(tmp_path, EXAMPLE, "--config-file=", ".")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
def test_one_command_starts_a_shop_that_ships_an_order(tmp_path):
    server = [sys.executable, "-m", "uvicorn", "web:api", "--port=0"]
    paths = python_path(EXAMPLE)
    with (
        reserved_ports(3) as port,
        Command("up", f"--port={port}", "--", *server, cwd=tmp_path, PYTHONPATH=paths) as up,
    ):
        address = up.line("Uvicorn running on").partition("running on ")[2].split()[0]
        with httpx.Client(base_url=address, timeout=PATIENCE, trust_env=False) as web:
            web.headers["Authorization"] = "Bearer staff"
            web.post("/Stock/lamp/fill", json={"shelf": {"count": 50, "cents": 4900}}).raise_for_status()
            web.headers["Authorization"] = "Bearer anna"
            cart = {"customer": "anna", "items": {"lamp": 2}}
            web.post("/Order/o1/place", json={"cart": cart}).raise_for_status()
            until(lambda: "o1" in web.get("/Customer/anna/open_orders").json())
            until(lambda: web.post("/provider/orders/o1/pay").status_code == 200)
            assert web.get("/Checkout/o1/result?wait=30").json() == "payment-1"
            assert web.post("/Order/o2/place", json={"cart": {**cart, "items": {"lamp": -1}}}).status_code == 422
        up.process.terminate()
        up.process.wait(PATIENCE)
