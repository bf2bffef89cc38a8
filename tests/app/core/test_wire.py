"""What travels between workers."""

from __future__ import annotations

import asyncio
import logging

import pytest

import quorate.app as q
from app.support.scenario import play
from quorate.errors import CallFailed

app = q.App("wire")


@app.sharded(slots=4, state="memory")
class Mirror(q.Component[str]):
    @q.read
    async def show(self, data: bytes) -> bytes:
        return data

    @q.read
    async def fail(self) -> None:
        raise FileNotFoundError("no file \udcff")

    @q.read
    async def unsendable(self) -> object:
        return object()


@pytest.mark.parametrize("remote", [True, False])
def test_messages_of_any_size_travel_beside_each_other(remote: bool) -> None:
    sizes = [0, 100, 65_000, 65_536, 70_000, 300_000] * 20

    async def scenario() -> None:
        values = await asyncio.gather(*(Mirror.at("a", timeout=50).show(bytes(size)) for size in sizes))
        assert [len(value) for value in values] == sizes

    play(app, scenario, remote=remote)


def test_answer_that_cannot_be_sent_fails_its_call_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("quorate.app"), "disabled", True)  # pytest-xdist cannot pass such text on

    async def scenario() -> None:
        mirror = Mirror.at("a", timeout=50)
        good, *bad = await asyncio.gather(
            mirror.show(b"1"), mirror.fail(), mirror.unsendable(), return_exceptions=True
        )  # fmt: skip
        assert good == b"1"
        assert [type(error) for error in bad] == [CallFailed, CallFailed]
        assert "no file \\udcff" in str(bad[0])
        assert await mirror.show(b"2") == b"2"

    play(app, scenario)
