"""Where the router meets the code of its user: validators, defaults, dependencies and errors of runs."""

import contextlib
from collections import deque
from decimal import Decimal
from fractions import Fraction

import pytest
from fastapi import Depends, FastAPI, Response
from pydantic import BaseModel, field_validator

import quorate.app as q
from app.support.apps.http_app import allow_all
from app.support.event_loop import in_event_loop
from app.support.web import problem, serve
from quorate import ConfigError
from quorate.app.http import router
from quorate.testing import run_app

app = q.App("rooms")
app.codec(Fraction, encode=str, decode=lambda text: {}["secret"])


class Booking(BaseModel):
    guests: int = 1
    hours: deque[float] = deque()

    @field_validator("guests")
    @classmethod
    def check(cls, guests):
        if guests < 0:
            raise {-1: ValueError("too few"), -2: KeyError("secret"), -3: TypeError("secret")}[guests]
        return guests


@app.error
class Taken(Exception):
    def __init__(self, seats: dict[tuple[int, int], str]) -> None:
        self.seats = seats


@app.sharded(slots=1)
class Room(q.Component[Decimal]):
    @q.call
    async def book(self, booking: Booking, share: Fraction | None = None) -> int:
        if booking.guests == 0:
            raise Taken({(1, 2): "anna"})
        return booking.guests

    @q.read
    async def plan(self) -> list[dict[tuple[int, int], str]]:
        return [{(1, 2): "anna"}]

    @q.stream
    async def watch(self):
        yield 1


@app.workflow(slots=1)
class Party(q.Workflow[Booking, None]):
    confirmed = q.Signal(bool)

    async def run(self, booking: Booking) -> None:
        if self.id != "secret":
            await Party.at("secret").execute(booking)
        await self.confirmed.wait(timeout=0 if booking.guests == 1 else None)


@contextlib.asynccontextmanager
async def rooms(authorize=allow_all, **options):
    api = FastAPI(**options)
    api.include_router(router(app, expose=[Room.book, Room.watch, Party], authorize=authorize, timeout=60))
    async with run_app(app), serve(api, "") as web:
        yield web


@in_event_loop
async def test_text_of_a_bug_in_a_validator_or_converter_is_only_in_the_log(caplog):
    async with rooms() as web:
        assert "too few" in (await web.post("/Room/1/book", json={"booking": {"guests": -1}})).text
        for body in {"booking": {"guests": -2}}, {"booking": {"guests": -3}}, {"share": "1", "booking": {}}:
            response = await web.post("/Room/1/book", json=body)
            assert problem(response) == (422, "InvalidArgument", next(iter(body)))
            assert "secret" not in response.text
    assert "TypeError: secret" in caplog.text


@pytest.mark.parametrize(("guests", "error"), [(1, "WaitTimeout"), (2, "Canceled")])
@in_event_loop
async def test_result_does_not_show_the_reason_of_a_run(guests, error):
    async with rooms() as web:
        await Party.at("secret").start(Booking(guests=guests))
        if error == "Canceled":
            await Party.at("secret").cancel()
        await web.put("/Party/p1", json={"guests": guests})
        response = await web.get("/Party/p1/result?wait=30")
        assert problem(response) == (409, error)
        assert "secret" not in response.text


@in_event_loop
async def test_refused_input_of_a_new_run_is_not_another_input():
    async with rooms() as web:
        assert problem(await web.put("/Party/p1", json={"guests": 30 * "9"}))[:2] == (422, "InvalidArgument")


@in_event_loop
async def test_keys_and_all_containers_have_only_finite_numbers():
    async with rooms() as web:
        for key in "NaN", "1e999999999", "0." + 5000 * "1":
            assert problem(await web.get(f"/Room/{key}/watch")) == (422, "InvalidArgument", "key")
        response = await web.post("/Room/1/book", json={"booking": {"hours": ["NaN"]}})
        assert problem(response) == (422, "InvalidArgument", "booking")


@in_event_loop
async def test_authorize_can_read_the_raw_body():
    async def authorize(request, call):
        return q.Allow("anna") if await request.json() == {"booking": {"guests": 3}} else None

    async with rooms(authorize) as web:
        assert (await web.post("/Room/1/book", json={"booking": {"guests": 3}})).json() == 3


@in_event_loop
async def test_headers_that_a_dependency_sets_are_sent():
    async def renew_session(response: Response):
        response.set_cookie("session", "new")

    async with rooms(dependencies=[Depends(renew_session)]) as web:
        for response in (
            await web.post("/Room/1/book", json={"booking": {}}),
            await web.post("/Room/1/book", json={}),
            await web.get("/Room/1/watch"),
        ):
            assert response.cookies["session"] == "new"


@in_event_loop
async def test_dict_whose_keys_json_lacks_is_refused_early_or_left_out():
    with pytest.raises(ConfigError, match="cannot be a key"):
        router(app, expose=[Room.plan], authorize=allow_all)
    async with rooms() as web:
        response = await web.post("/Room/1/book", json={"booking": {"guests": 0}})
        assert (problem(response), response.json()["attributes"]) == ((409, "Taken"), {})


@in_event_loop
async def test_default_of_another_type_does_not_change_how_a_query_is_written():
    hotel, api = q.App("hotel"), FastAPI()

    @hotel.sharded(slots=1)
    class Desk(q.Component[str]):
        @q.read
        async def find(self, floor: int = "", guest: str = ()) -> str:
            return repr((floor, guest))

    api.include_router(router(hotel, expose=[Desk.find], authorize=allow_all, timeout=60))
    async with run_app(hotel), serve(api, "") as web:
        assert (await web.get("/Desk/front/find?floor=5")).json() == "(5, ())"
        assert (await web.get("/Desk/front/find?guest=anna")).json() == "('', 'anna')"
