"""Subclasses of ``datetime`` and its relatives, and pydantic's ``MISSING``."""

import dataclasses
import datetime as dates
import pathlib
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import freezegun
import pydantic
import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate.app.model.extensions import Extensions
from quorate.testing import run_app

extensions = Extensions()
codec = extensions.codec
CLASSES = (dates.datetime, dates.date)  # freezegun replaces them in modules, but not inside a tuple
MISSING = getattr(pydantic, "MISSING", None)


@pytest.mark.parametrize(
    ("base", "arguments", "options"),
    [
        (dates.datetime, (2026, 10, 25, 2, 30, 0, 7), {"tzinfo": ZoneInfo("Europe/Berlin"), "fold": 1}),
        (dates.datetime, (2026, 1, 2, 3), {}), (dates.date, (2026, 1, 2), {}),
        (dates.time, (1, 2, 3, 4, dates.UTC), {}), (dates.timedelta, (-1, 2, 3), {}),
        (Decimal, ("1.50",), {}), (Decimal, ("NaN",), {}), (UUID, ("1" * 32,), {}),
        (type(pathlib.Path()), ("/var/log",), {}),
    ],
)  # fmt: skip
def test_subclass_has_the_bytes_and_the_digest_of_its_base_class(base, arguments, options):
    plain, value = base(*arguments, **options), type("Subclass", (base,), {})(*arguments, **options)
    model = pydantic.create_model("Model", field=base)
    pairs = [(model.model_construct(field=plain), model.model_construct(field=value))]
    for expected, given in pairs if isinstance(plain, pathlib.Path) else [*pairs, (plain, value)]:
        assert (codec.encode(given), codec.digest(given)) == (codec.encode(expected), codec.digest(expected))


def test_subclass_that_knows_more_than_its_base_class_is_refused():
    class Precise(dates.datetime):
        __hash__ = None

        def __eq__(self, other):
            return isinstance(other, Precise)

        def __ne__(self, other):
            return not self == other

    with pytest.raises(TypeError, match="Precise would change as a datetime"):
        codec.encode(Precise(2026, 1, 2))


@pytest.mark.parametrize("is_declared_frozen", [False, True])
@in_event_loop
async def test_frozen_times_are_arguments_results_state_and_keys(is_declared_frozen):
    with freezegun.freeze_time("2026-03-01 12:00", tick=True, real_asyncio=True):
        app = q.App("frozen")
        datetime, date = (dates.datetime, dates.date) if is_declared_frozen else CLASSES

        @dataclasses.dataclass
        class Visit:
            at: datetime
            day: date

        @app.sharded(slots=1)
        class Diary(q.Component[date]):
            @q.call(idempotent=True)
            async def note(self, visit: Visit) -> datetime:
                assert self.key == visit.day
                await self.state.put(visit)
                return (await self.state.get(Visit, default=None)).at

        async with run_app(app):
            now, today = dates.datetime.now(dates.UTC), dates.date.today()
            assert type(now).__name__ == "FakeDatetime"
            assert await Diary.at(today, timeout=60, idempotency_key="k").note(Visit(now, today)) == now


@pytest.mark.skipif(MISSING is None, reason="needs a newer pydantic")
def test_missing_arrives_or_is_refused():
    @dataclasses.dataclass
    class Inner:
        size: int | MISSING = 5

    class Patch(pydantic.BaseModel):
        name: str | MISSING = MISSING
        note: str | MISSING = pydantic.Field(MISSING, exclude=True)
        size: int | MISSING = 5
        color: str | MISSING | None = None
        inner: Inner | None = None

    assert codec.decode(codec.encode(Patch()), Patch) == Patch()
    for name, value in ("size", MISSING), ("color", MISSING), ("inner", Inner(MISSING)):
        with pytest.raises(ValueError, match=r"is MISSING.*make MISSING its default"):
            codec.encode(Patch(**{name: value}))
