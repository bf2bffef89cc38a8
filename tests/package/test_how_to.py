"""The short recipes in the guides do what their pages say."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from types import ModuleType

import httpx
import pytest

import quorate
import quorate.app as q
from package.pages import blocks
from quorate.testing import run_app

GUIDE = Path(__file__).parents[2] / "docs/guide"
RECIPES = {
    block.mark.removeprefix("file: ").removesuffix(".py"): block.text
    for page in ("components.md", "troubleshoot.md", "erasing.md", "change-a-component.md")
    for block in blocks((GUIDE / page).read_text(encoding="utf-8"))
    if block.mark.startswith("file: ")
}
START = """
from dataclasses import dataclass
from typing import Any

import httpx

import quorate
import quorate.app as q

app = q.App("shop")
"""
"""What the recipes take for granted."""

Load = Callable[..., ModuleType]


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Load:
    """Return a function that imports recipes as one module. ``inside`` is added to the body of each component."""

    def load_recipes(*names: str, inside: str = "") -> ModuleType:
        source = START + "\n".join(RECIPES[name] for name in names)
        (path := tmp_path / "recipes.py").write_text(
            source.replace("[str]):\n", f"[str]):\n{inside}"), encoding="utf-8"
        )
        spec = importlib.util.spec_from_file_location("recipes", path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "recipes", module)
        spec.loader.exec_module(module)
        return module

    return load_recipes


STATE = """
    @q.call(idempotent=True)
    async def store(self, text: str) -> None:
        await self.state.put(text)
        await self.state.map("notes", str).put("first", text)

    @q.read
    async def stored(self) -> list[str | None]:
        return [await self.state.get(str, default=None), await self.state.map("notes", str).get("first", default=None)]
"""
"""Methods with which a test writes and reads the state of a recipe's components."""


def test_every_recipe_has_a_test() -> None:
    source = Path(__file__).read_text(encoding="utf-8")
    assert [name for name in RECIPES if f'load("{name}"' not in source] == []


def test_outside_api_is_retried_under_one_key(load: Load) -> None:
    recipe = load("outside", inside=STATE)
    requests = []

    def answer(request: httpx.Request) -> httpx.Response:
        requests.append((request.headers["Idempotency-Key"], json.loads(request.content)))
        return httpx.Response(503 if len(requests) < 3 else 200)

    async def main() -> None:
        provider = httpx.AsyncClient(transport=httpx.MockTransport(answer), base_url="http://127.0.0.1")
        async with provider, run_app(recipe.app, provide={"provider": provider}) as rig:
            await recipe.Order.at("o1", timeout=60).place(500)
            await rig.settle()
            await rig.crash(recipe.Order.at("o1"))
            await rig.clock.advance(timedelta(minutes=5))
            assert (await recipe.Order.at("o1", timeout=60).stored())[0] == "paid"

    asyncio.run(main())
    assert requests == 3 * [("o1", {"cents": 500})]


def test_calls_that_cannot_finish_are_shed(load: Load) -> None:
    recipe = load("shed", "outside")

    @recipe.app.middleware
    async def slow_down(call: q.CallInfo, proceed: q.Proceed) -> object:
        await asyncio.sleep(0.2)
        return await proceed() if call.method == "place" else None

    async def main() -> list[object]:
        async with run_app(recipe.app):
            await recipe.Order.at("o1", timeout=60).place(1)
            return await asyncio.gather(*(recipe.place_order("o1", 1) for _ in range(50)), return_exceptions=True)

    assert 503 in asyncio.run(main())


def test_user_is_erased_with_the_cart(load: Load) -> None:
    recipe = load("erase", inside=STATE)

    async def main() -> None:
        async with run_app(recipe.app) as rig:
            keys = [
                component.at(user, timeout=60) for user in ("anna", "ben") for component in (recipe.User, recipe.Cart)
            ]
            for key in keys:
                await key.store("private")
            await keys[0].erase()
            await rig.settle()
            assert [await key.stored() for key in keys] == 2 * [[None, None]] + 2 * [["private", "private"]]

    asyncio.run(main())


def test_stored_name_is_upgraded(load: Load) -> None:
    earlier = q.App("shop")

    @earlier.sharded()
    class Profile(q.Component[str]):
        @q.call(idempotent=True)
        async def rename(self, name: str) -> None:
            await self.state.put(name)

    recipe = load("upgrade")

    async def main() -> None:
        async with quorate.aio.Node("a", durability="memory") as node:
            async with earlier.run(node):
                await Profile.at("anna", timeout=60).rename("Anna")
            async with recipe.app.run(node):
                assert await recipe.Profile.at("anna", timeout=60).details() == recipe.Details("Anna", "en")

    asyncio.run(main())
