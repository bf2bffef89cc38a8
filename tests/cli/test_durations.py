"""Options, limits and live settings read a duration alike."""

from datetime import timedelta

import click
import pytest

from quorate.cli.commands.limits import parse_limit
from quorate.cli.inputs.options import Seconds
from quorate.errors import InvalidArgument
from quorate.mapping.notation import rewritten


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("1500 ms", 1.5), ("2 Minutes", 120), ("1h30m", 5400), ("1.5 hrs", 5400), ("1:30:00", 5400), ("1w", 604_800)],
)
def test_same_spellings_are_accepted(text, seconds):
    assert Seconds()(text) == seconds
    assert parse_limit(f"session_ttl_max_ms={text}")[1] == seconds * 1000
    assert rewritten(text, [timedelta]) == timedelta(seconds=seconds)


@pytest.mark.parametrize("text", ["6M", "5mm", "1y", "03:00", "1h30", "1,5h", "1m m", "-1h", "9" * 20 + "w", "1 0"])
def test_same_spellings_are_refused(text):
    with pytest.raises(click.BadParameter, match="1h30m"):
        Seconds()(text)
    with pytest.raises(InvalidArgument, match="1h30m"):
        parse_limit(f"session_ttl_max_ms={text}")
    assert rewritten(text, [timedelta]) == text


def test_option_refuses_minutes_that_may_be_months():
    with pytest.raises(click.BadParameter, match="a month is 30d"):
        Seconds()("1m2d")


def test_stored_setting_may_have_its_units_in_any_order():
    assert rewritten("1m2d", [timedelta]) == timedelta(days=2, minutes=1)
