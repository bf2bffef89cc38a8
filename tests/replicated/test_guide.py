"""The service of the guide runs on three nodes, and type checkers check the calls of its class."""

from __future__ import annotations

import asyncio
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from app.support.type_checks import run_mypy
from package.pages import blocks, reserved_ports

PAGE = (Path(__file__).parents[2] / "docs/guide/replicated.md").read_text(encoding="utf-8")


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for block in blocks(PAGE):
        if block.mark.startswith("file: "):
            Path(block.mark.removeprefix("file: ")).write_text(block.text, encoding="utf-8")


def test_service_survives_a_restart_of_all_nodes() -> None:
    subprocess.run([sys.executable, "-m", "quorate", "secret", "new", "cluster.key"], check=True, timeout=60)

    async def run_until(members: dict[str, str], total: int) -> None:
        stopping, seen = asyncio.Event(), {}

        def record(name: str, verb: str, counts: dict[str, int]) -> None:
            seen[name] = counts["pen"]
            if seen == dict.fromkeys(members, total):
                stopping.set()

        serve = runpy.run_path("service.py", {"print": record})["serve"]
        services = (serve(name, address, list(members.values()), stopping) for name, address in members.items())
        await asyncio.wait_for(asyncio.gather(*services), 100)

    with reserved_ports(3) as port:
        for total in (3, 6):
            asyncio.run(run_until({name: f"127.0.0.1:{port + i}" for i, name in enumerate("abc")}, total))
    del sys.modules["stock"]


@pytest.mark.slow
def test_mypy_checks_arguments_and_results(tmp_path: Path) -> None:
    program = """
from typing import assert_type
import quorate.aio
from stock import Stock

async def use(threads: quorate.Client, tasks: quorate.aio.Client) -> None:
    replica, twin = threads.replicated("stock", Stock), await tasks.replicated("stock", Stock)
    assert_type(replica.call(Stock.add, "pen", count=5), int)
    assert_type(replica.submit(Stock.add, "pen", 5).result(), int)
    assert_type(await twin.submit(Stock.add, "pen", 5), int)
    replica.call(Stock.add, "pen", "5")  # type: ignore[arg-type]
    await twin.call(Stock.add, "pen")  # type: ignore[call-arg]
    replica.call(int.bit_length)  # type: ignore[arg-type]
    with replica.read() as stock:
        async with twin.read() as same:
            assert_type((stock, same), tuple[Stock, Stock])
"""
    environment = {"MYPYPATH": str(Path(__file__).parents[2] / "src")}
    # As with an installed package, only the program is judged. The sources need the project's own settings.
    result = run_mypy(tmp_path, tmp_path, "--follow-imports=silent", "-c", program, env=environment)
    assert result.returncode == 0, result.stdout + result.stderr
